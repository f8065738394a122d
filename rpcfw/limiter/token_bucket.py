"""A token bucket, which limits the average rate while allowing bursts.

Tokens are counted from the last time the bucket was full, so rounding errors do not
accumulate. ITU-T I.371 describes the same limit as the generic cell rate algorithm.
"""

import math

_ROUNDING = 1e-9
"""Tolerance for floating-point error, in tokens."""


class TokenBucket:
    """A token bucket that holds up to `burst` tokens and refills at `rate_per_s`. It starts full.

    Args:
        rate_per_s: The number of tokens added per second. Must be positive.
        burst: The capacity, at least 1. Defaults to `rate_per_s`, with a minimum of 1.

    Raises:
        ValueError: If a value is out of range.

    Example:
        ```python
        bucket = TokenBucket(10, burst=1)
        bucket.take(now=0.0)  # True
        bucket.take(now=0.05)  # False
        ```
    """

    __slots__ = ("_full_at", "_taken", "burst", "rate_per_s")

    def __init__(self, rate_per_s: float, burst: float | None = None) -> None:
        if not 0 < rate_per_s < math.inf:
            raise ValueError(f"rate_per_s must be a positive, finite number, got {rate_per_s!r}")
        burst = max(1.0, rate_per_s) if burst is None else burst
        if not 1 <= burst < math.inf:
            raise ValueError(f"burst must be finite and at least 1, got {burst!r}")
        self.rate_per_s = rate_per_s
        self.burst = burst
        self._full_at = -math.inf
        self._taken = 0.0

    def level(self, now: float) -> float:
        """Return the number of available tokens."""
        level = self.burst + (now - self._full_at) * self.rate_per_s - self._taken
        return min(level, self.burst)

    def take(self, now: float, n: float = 1) -> bool:
        """Take `n` tokens if enough are available, and return whether they were taken."""
        burst, since = self.burst, self._full_at
        level = burst + (now - since) * self.rate_per_s - self._taken
        if level >= burst:
            if n > burst:
                return False
            self._full_at, self._taken = now, n
            return True
        if level + _ROUNDING < n:
            return False
        self._taken += n
        return True

    def wait_s(self, now: float, n: float = 1) -> float:
        """Return the seconds until `n` tokens are available, or `math.inf` if `n` exceeds the capacity."""
        if n > self.burst:
            return math.inf
        missing = n - self.level(now)
        # Round up slightly, so that the tokens are available at `now + wait_s` despite floating-point error.
        return missing / self.rate_per_s + 2 * math.ulp(now) if missing > 0 else 0.0
