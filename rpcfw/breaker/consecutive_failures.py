"""ConsecutiveFailures: a breaker that opens after several failures in a row, as in Finagle and TarsGo.

It finds nodes that have died. `FailureRatio` finds those that fail now and then.
"""

from __future__ import annotations

import random

from rpcfw.breaker.circuit import DEFAULT_RECOVERY, Circuit, Recovery


class ConsecutiveFailures(Circuit):
    """Opens when `failures` calls in a row have failed.

    Args:
        failures: at least 1.
        recovery: how it closes again.
        rng: source of the jitter.
    """

    __slots__ = ("_failures", "_streak")

    def __init__(
        self, failures: int = 5, *, recovery: Recovery = DEFAULT_RECOVERY, rng: random.Random | None = None
    ) -> None:
        super().__init__(recovery, rng)
        if failures < 1:
            raise ValueError(f"failures={failures!r} must be at least 1")
        self._failures = failures
        self._streak = 0
        self.needs_successes = False

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """A call with that ticket has ended."""
        if ticket != self.ticket or not self.closed:
            super().leave(now, ticket, failed)
        elif failed:
            self._streak += 1
            self.needs_successes = True
            if self._streak >= self._failures:
                streak, self._streak = self._streak, 0
                self.open(now, f"calls that failed in a row: {streak}")
        elif failed is False:
            self._streak = 0
            self.needs_successes = False
