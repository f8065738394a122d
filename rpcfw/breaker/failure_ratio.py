"""FailureRatio: a breaker that opens when too many of the recent calls have failed, as in Hystrix, Kitex and TarsGo.

It also finds nodes that fail only now and then, for which `ConsecutiveFailures` does not open.
"""

from __future__ import annotations

import random

from rpcfw.breaker.circuit import DEFAULT_RECOVERY, Circuit, Recovery
from rpcfw.breaker.window import CallsWindow, SecondsWindow


class FailureRatio(Circuit):
    """Opens when a share of `ratio` of the recent calls has failed.

    Args:
        ratio: more than 0, at most 1.
        window_s: length of the window in seconds, if `last` is not given.
        last: number of calls in the window, whatever their age; Kitex uses 200.
        min_calls: with fewer calls in the window it does not open; at least 1, and no more than `last`.
        recovery: how it closes again.
        rng: source of the jitter.
    """

    __slots__ = ("_min_calls", "_ratio", "_window", "_within")

    def __init__(
        self,
        ratio: float = 0.5,
        *,
        window_s: float = 10.0,
        last: int | None = None,
        min_calls: int = 20,
        recovery: Recovery = DEFAULT_RECOVERY,
        rng: random.Random | None = None,
    ) -> None:
        super().__init__(recovery, rng)
        if not 0 < ratio <= 1:
            raise ValueError(f"ratio={ratio!r} must be more than 0 and at most 1")
        if min_calls < 1 or (last is not None and not 1 <= min_calls <= last):
            raise ValueError(f"min_calls={min_calls!r} must be at least 1 and no more than last={last!r}")
        self._ratio = ratio
        self._min_calls = min_calls
        self._window = CallsWindow(last) if last is not None else SecondsWindow(window_s)
        self._within = "" if last is not None else f" in {window_s:g} s"

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """A call with that ticket has ended."""
        if ticket != self.ticket or not self.closed:
            super().leave(now, ticket, failed)
        elif failed is not None:
            self._window.add(now, failed)
            calls, bad = self._window.count(now)
            # after a success, too: with it there may be enough calls
            if bad and calls >= self._min_calls and bad >= self._ratio * calls:
                self._window.clear()
                self.open(now, f"of the last {calls} calls{self._within} {bad} failed")
