"""A circuit breaker that opens after consecutive failures, as in Finagle and TarsGo."""

import random

from rpcfw.breaker.circuit import DEFAULT_RECOVERY, Circuit, Recovery


class ConsecutiveFailures(Circuit):
    """A circuit breaker that opens after a number of consecutive failures.

    Use it to detect nodes that are down. For intermittent failures, use `FailureRatio`.

    Args:
        failures: The number of consecutive failures that open the breaker. Must be at least 1.
        recovery: The settings for closing the breaker again.
        rng: The random number generator for jitter.

    Example:
        ```python
        breaker = ConsecutiveFailures(3, recovery=Recovery(open_s=1))
        ```
    """

    __slots__ = ("_failures", "_streak")

    def __init__(
        self, failures: int = 5, *, recovery: Recovery = DEFAULT_RECOVERY, rng: random.Random | None = None
    ) -> None:
        super().__init__(recovery, rng)
        if failures < 1:
            raise ValueError(f"failures must be at least 1, got {failures!r}")
        self._failures = failures
        self._streak = 0
        self.needs_successes = False

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        """Record the outcome of a call, and open the breaker if the failure limit is reached."""
        if ticket != self.ticket or not self.closed:  # a probe, or a call from before the circuit last opened
            super().leave(now, ticket, failed)
        elif failed:
            self._streak += 1
            self.needs_successes = True  # the cluster must now report a success, because it ends the streak
            if self._streak >= self._failures:
                streak, self._streak = self._streak, 0
                self.open(now, f"consecutive failures: {streak}")
        elif failed is False:
            self._streak = 0
            self.needs_successes = False
