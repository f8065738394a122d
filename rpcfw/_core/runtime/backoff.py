"""Exponential backoff for all loops that retry or poll. This module computes delays, and never sleeps."""

import dataclasses
import math
import random

_MAX_EXPONENT = 64  # avoids float overflow in a loop that fails for a long time


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class Backoff:
    """Delays that grow from `first_s` to `max_s`. With `rng`, each is scaled by a random number within `jitter`."""

    first_s: float
    max_s: float = math.inf
    factor: float = 2.0
    rng: random.Random | None = None
    jitter: tuple[float, float] = (0.5, 1.0)
    _last_s: float = dataclasses.field(default=0.0, init=False)

    def delay_s(self, index: int) -> float:
        """Return the delay at a zero-based index. Use this method if you count the attempts yourself."""
        return self._jittered(min(self.first_s * self.factor ** min(index, _MAX_EXPONENT), self.max_s))

    def next_s(self) -> float:
        """Return the next delay in the sequence."""
        grown_s = self._last_s * self.factor  # 0 at the start of the sequence
        self._last_s = min(grown_s or self.first_s, self.max_s)
        return self._jittered(self._last_s)

    def reset(self) -> None:
        """Restart the sequence, usually after a successful attempt."""
        self._last_s = 0.0

    def _jittered(self, delay_s: float) -> float:
        return delay_s if self.rng is None else delay_s * self.rng.uniform(*self.jitter)
