"""Estimates how long a call will take, based on recent calls to the same method."""

import math
from collections import deque

KEPT = 64
LEAST = 20
MAX_AGE_S = 60.0
_MEASURED_AS_0_S = 1e-9
"""Tiny positive value that replaces an estimated duration of 0, because 0 is reserved for "not enough data"."""


class Durations:
    """Estimates how long a call will take, as a quantile (such as the median) of recent call durations.

    The estimate is recomputed whenever an eighth of the samples have changed.

    Args:
        share: The quantile to compute, from 0 to 1. Defaults to the median.
        kept: The number of samples to keep.
        max_age_s: All samples are discarded if the newest is older than this.

    Attributes:
        quantile_s: The quantile in seconds, regardless of age. It is 0 while there are fewer than `LEAST` samples.
    """

    __slots__ = ("_durations", "_last_sample_at", "_max_age_s", "_new_samples", "_share", "quantile_s")

    def __init__(self, share: float = 0.5, *, kept: int = KEPT, max_age_s: float = MAX_AGE_S) -> None:
        self._share = share
        self._max_age_s = max_age_s
        self._durations: deque[float] = deque(maxlen=kept)
        # The number of samples that were added since `quantile_s` was computed.
        self._new_samples = 0
        self._last_sample_at = -math.inf
        self.quantile_s = 0.0

    def add(self, now: float, duration_s: float) -> None:
        """Record the duration of a call that finished or timed out."""
        if now - self._last_sample_at > self._max_age_s:
            self.forget()
        self._last_sample_at = now
        durations = self._durations
        durations.append(duration_s)
        self._new_samples += 1
        is_outdated = self._new_samples * 8 >= (durations.maxlen or 0)
        if len(durations) >= LEAST and (is_outdated or not self.quantile_s):
            self._new_samples = 0
            self.quantile_s = sorted(durations)[int(self._share * len(durations))] or _MEASURED_AS_0_S

    def expected_s(self, now: float) -> float:
        """Return the expected call duration in seconds (the configured quantile), or 0 if the samples have expired."""
        return self.quantile_s if now - self._last_sample_at <= self._max_age_s else 0.0

    def forget(self) -> None:
        """Discard all samples."""
        self._durations.clear()
        self.quantile_s, self._new_samples = 0.0, 0
