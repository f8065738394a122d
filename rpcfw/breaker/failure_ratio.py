"""A circuit breaker based on the recent failure rate, as in Hystrix, Kitex and TarsGo."""

import random

from rpcfw.breaker.circuit import DEFAULT_RECOVERY, Circuit, Recovery
from rpcfw.breaker.window import CallsWindow, SecondsWindow


class FailureRatio(Circuit):
    """A circuit breaker that opens when the recent failure rate reaches `ratio`.

    Unlike `ConsecutiveFailures`, it also detects nodes that fail intermittently.

    Args:
        ratio: The failure rate that opens the breaker, greater than 0 and at most 1.
        window_s: The length of the sliding window, in seconds. Ignored if `last` is set.
        last: Use a window of this many calls instead of a time window. Kitex uses 200.
        min_calls: The minimum number of calls in the window before the breaker can open. Must be at least 1 and at most
            `last`.
        recovery: The settings for closing the breaker again.
        rng: The random number generator for jitter.

    Example:
        ```python
        breaker = FailureRatio(0.3, window_s=30)
        ```
    """

    __slots__ = ("_min_calls", "_ratio", "_window", "_window_text")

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
            raise ValueError(f"ratio must be greater than 0 and at most 1, got {ratio!r}")
        if min_calls < 1 or (last is not None and not min_calls <= last):
            raise ValueError(
                "min_calls must be at least 1 and must not exceed the window size (`last`), got "
                f"min_calls={min_calls!r} and last={last!r}"
            )
        self._ratio = ratio
        self._min_calls = min_calls
        self._window = CallsWindow(last) if last is not None else SecondsWindow(window_s)
        self._window_text = "" if last is not None else f" in {window_s:g} s"

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """Record the outcome of a call, and open the breaker if the failure rate is too high."""
        if ticket != self.ticket or not self.closed:  # a probe, or a call from before the circuit last opened
            super().leave(now, ticket, failed)
        elif failed is not None:
            self._window.add(now, failed)
            calls, failures = self._window.count(now)
            # Check after a success too, because it may bring the count up to `min_calls`.
            if failures and calls >= self._min_calls and failures >= self._ratio * calls:
                self._window.clear()
                self.open(now, f"{failures} of the last {calls} calls{self._window_text} failed")
