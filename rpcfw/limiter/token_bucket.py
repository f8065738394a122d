"""TokenBucket: limits an average rate, and allows bursts.

No I/O and no clock: the time is passed in. Tokens taken are counted since the bucket was last full, so rounding errors
do not add up. ITU-T I.371 describes the same limit as the generic cell rate algorithm.
"""

from __future__ import annotations

import math

_ROUNDING = 1e-9
"""Share of a token by which floats may be wrong."""


class TokenBucket:
    """Holds up to `burst` tokens, and gets `rate_per_s` new ones each second. It begins full.

    Args:
        rate_per_s: tokens a second, more than 0.
        burst: capacity, at least 1; by default the tokens of one second, and at least one.

    Raises:
        ValueError: a number is out of its range.
    """

    __slots__ = ("_full_at", "_taken", "burst", "rate_per_s")

    def __init__(self, rate_per_s: float, burst: float | None = None) -> None:
        if not 0 < rate_per_s < math.inf:
            raise ValueError(f"rate_per_s={rate_per_s!r} must be more than 0 tokens a second, and finite")
        burst = max(1.0, rate_per_s) if burst is None else burst
        if not 1 <= burst < math.inf:
            raise ValueError(f"burst={burst!r} must be at least 1 token, and finite")
        self.rate_per_s = rate_per_s
        self.burst = burst
        self._full_at = -math.inf
        self._taken = 0.0

    def level(self, now: float) -> float:
        """Number of tokens left."""
        level = self.burst + (now - self._full_at) * self.rate_per_s - self._taken
        return min(level, self.burst)

    def take(self, now: float, n: float = 1) -> bool:
        """Take `n` tokens, or none if there are fewer; whether they were taken."""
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
        """Seconds until `take` succeeds: 0 if it does now, `math.inf` if the bucket is too small."""
        if n > self.burst:
            return math.inf
        missing = n - self.level(now)
        return missing / self.rate_per_s + 2 * math.ulp(now) if missing > 0 else 0.0
