"""How long recent calls of one method took: what the next one is likely to need. No I/O and no clock."""

from __future__ import annotations

import math
from collections import deque

KEPT = 64
LEAST = 20
MAX_AGE_S = 60.0
_MEASURED_AS_0_S = 1e-9
"""The value for calls within one tick of a coarse clock, since 0 means that too little is known."""


class Durations:
    """A quantile of the last durations, sorted anew after an eighth of them has changed.

    Args:
        share: of the durations that are no longer than the quantile; the median by default.
        kept: number of durations.
        max_age_s: when the last one is older, all are forgotten.

    Attributes:
        quantile_s: in seconds, whatever its age; 0 while fewer than `LEAST` durations are known.
    """

    __slots__ = ("_at", "_durations", "_max_age_s", "_share", "_unsorted", "quantile_s")

    def __init__(self, share: float = 0.5, *, kept: int = KEPT, max_age_s: float = MAX_AGE_S) -> None:
        self._share = share
        self._max_age_s = max_age_s
        self._durations: deque[float] = deque(maxlen=kept)
        self._unsorted = 0
        self._at = -math.inf
        self.quantile_s = 0.0

    def add(self, now: float, duration_s: float) -> None:
        """A call has ended, or was cut off, after that many seconds."""
        if now - self._at > self._max_age_s:
            self.forget()
        self._at = now
        durations = self._durations
        durations.append(duration_s)
        self._unsorted += 1
        if len(durations) >= LEAST and (self._unsorted * 8 >= (durations.maxlen or 0) or not self.quantile_s):
            self._unsorted = 0
            self.quantile_s = sorted(durations)[int(self._share * len(durations))] or _MEASURED_AS_0_S

    def expected_s(self, now: float) -> float:
        """The quantile, or 0 when the last duration is too old."""
        return self.quantile_s if now - self._at <= self._max_age_s else 0.0

    def forget(self) -> None:
        """Begin anew."""
        self._durations.clear()
        self.quantile_s, self._unsorted = 0.0, 0
