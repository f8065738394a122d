"""Computes the retransmission timeout of a TCP socket from measured round-trip times (RFC 6298)."""

from __future__ import annotations

import math

_FIRST_TIMEOUT_S, _LEAST_TIMEOUT_S = 1.0, 0.2


class RoundTrips:
    """Estimates a TCP connection's round-trip time and its variance, to compute the retransmission timeout."""

    __slots__ = ("_mean_s", "_variance_s")

    def __init__(self) -> None:
        self._mean_s = self._variance_s = math.nan

    def add(self, round_trip_s: float) -> None:
        """Add a round-trip time sample. The sample must come from a segment that was not retransmitted."""
        if math.isnan(self._mean_s):
            self._mean_s, self._variance_s = round_trip_s, round_trip_s / 2
        else:
            self._variance_s += (abs(round_trip_s - self._mean_s) - self._variance_s) / 4
            self._mean_s += (round_trip_s - self._mean_s) / 8

    def timeout_s(self, attempts: int, longest_s: float) -> float:
        """Return the retransmission timeout, which doubles with each failed attempt up to `longest_s`."""
        if math.isnan(self._mean_s):
            first_s = _FIRST_TIMEOUT_S
        else:
            first_s = max(_LEAST_TIMEOUT_S, self._mean_s + 4 * self._variance_s)
        if not attempts:
            return first_s
        return min(first_s * 2.0 ** min(attempts, 16), max(longest_s, first_s))
