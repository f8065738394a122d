"""An adaptive concurrency limit that increases while latency is low and decreases when latency rises.

The formula is `Gradient2` from Netflix's concurrency-limits: the limit is multiplied by the ratio of no-load latency to
current latency, plus headroom for a short queue. Netflix uses a long-term average as the no-load latency, which drifts
upwards under sustained overload. This module measures it by briefly lowering the limit, like brpc's auto limiter and
TCP BBR. Latency is tracked per method.

The no-load latency is also called the baseline or floor, and the period with a lowered limit is a probe.
"""

import math

INITIAL_LIMIT = 40
MAX_LIMIT = 1000
WINDOW_S = 0.1
PROBE_S = 15.0
MAX_KINDS = 1000
"""Maximum number of call groups (usually methods) with their own latency statistics. Further groups are combined."""
TARGET_LAG_S = 0.05

# A window ends after `WINDOW_S` if it has this many samples, and otherwise after `_LONGEST_WINDOW_S`.
_WINDOW_SAMPLES = 20
_LONGEST_WINDOW_S = 1.0
# The weights of the newest window in the moving averages of the limit and of the throughput.
_SMOOTHING = 0.4
_RATE_SHARE = 0.2
# The gradient is the factor for the limit. These are its minimum, and its maximum after a call was dropped.
_LEAST_GRADIENT = 0.5
_DROPPED_GRADIENT = 0.8
# The samples that are needed to update a baseline between probes, and to end a probe on time.
_FLOOR_SAMPLES = 100
_PROBE_SAMPLES = 30
_SETTLING_RTTS = 3
"""Number of round trips to wait after lowering the concurrency limit, so that queued and slow calls can finish."""
_FIRST_SETTLING_RTTS = 5
"""Number of round trips to wait before first estimating the baseline latency, so that slow calls are included."""
_MIN_KIND_SAMPLES = 3
"""Minimum number of calls required to measure the baseline latency of a method."""
_EARLY_PROBE_LIMIT = 0.5
"""The baseline latency is remeasured early if the concurrency limit drops to this fraction of its earlier value."""
_EARLY_PROBE_DELAY = 1 / 8
"""Delay before an early measurement of the baseline latency, as a fraction of the normal interval."""
_PROBE_PAUSE_FACTOR = 6
"""Minimum time between measurements of the baseline latency, as a multiple of the duration of one measurement."""
_SAME_THROUGHPUT = 0.65
"""The concurrency limit is considered too high if halving it preserves this fraction of the throughput."""
_IMPROVED_LATENCY = 0.6
"""The concurrency limit is considered too high if halving it reduces latency to this fraction of the baseline."""


class _Latency:
    """The recent and no-load latency of a group of similar calls, such as the calls to one method.

    Attributes:
        count: The number of samples in the current window.
        total_s: The sum of the samples in the current window.
        batch: The number of samples since the no-load latency was last updated.
        batch_s: The sum of the samples in `batch`.
        floor_s: The no-load latency, or 0 if unknown.
        since: The time of the first sample.
    """

    __slots__ = ("batch", "batch_s", "count", "floor_s", "since", "total_s")

    def __init__(self, since: float) -> None:
        self.since = since
        self.count = self.batch = 0
        self.total_s = self.batch_s = self.floor_s = 0.0


class Gradient:
    """An algorithm that computes a concurrency limit from observed latency.

    Pass it to `AdaptiveLimit`. To use it directly, report each finished call with `sample()` and enforce `limit`.

    Args:
        initial_limit: The initial limit.
        min_limit: The minimum limit. Must be at least 1.
        max_limit: The maximum limit.
        tolerance: The acceptable latency, as a multiple of the no-load latency. Must be at least 1.
        target_lag_s: The event loop lag above which the limit shrinks, regardless of latency.
        probe_s: The time between measurements of the no-load latency while traffic is near the limit, in seconds. Each
            measurement roughly halves the throughput for a few round trips.

    Raises:
        ValueError: If a value is out of range or the limits are inconsistent.

    Example:
        ```python
        AdaptiveLimit(Gradient(initial_limit=20, max_limit=200))
        ```
    """

    def __init__(
        self,
        initial_limit: int = INITIAL_LIMIT,
        *,
        min_limit: int = 1,
        max_limit: int = MAX_LIMIT,
        tolerance: float = 1.5,
        target_lag_s: float = TARGET_LAG_S,
        probe_s: float = PROBE_S,
    ) -> None:
        if not 1 <= min_limit <= initial_limit <= max_limit:
            raise ValueError(
                "expected 1 <= min_limit <= initial_limit <= max_limit, "
                f"got {min_limit=}, {initial_limit=} and {max_limit=}"
            )
        if not tolerance >= 1 or not target_lag_s > 0 or not probe_s > 0:
            raise ValueError(
                f"expected tolerance >= 1, target_lag_s > 0 and probe_s > 0, got tolerance={tolerance!r}, "
                f"target_lag_s={target_lag_s!r} and probe_s={probe_s!r}"
            )
        self.min_limit = min_limit
        self.max_limit = max_limit
        self._tolerance = tolerance
        self._target_lag_s = target_lag_s
        self._probe_s = probe_s
        self._limit = float(initial_limit)
        self._kinds: dict[str, _Latency] = {}
        # The limit is updated once per window of samples. These describe the current window.
        self._window_began_at = -math.inf
        self._count = self._dropped = self._peak_in_flight = 0
        self._lag_s = 0.0

        self._rate_per_s = 0.0  # the moving average of the throughput, or 0 if unknown
        self._next_probe_at = -math.inf  # probe immediately, in case the server starts under load
        self._probing = False
        self._probe_began_at = self._settled_at = self._probe_until = self._probe_deadline = 0.0
        self._limit_before_probe = self._limit_after_probe = self._limit

    @property
    def limit(self) -> int:
        """The current maximum number of concurrent calls."""
        return max(self.min_limit, min(self.max_limit, int(self._limit)))

    @property
    def probing(self) -> bool:
        """Whether the concurrency limit is temporarily lowered to measure the server's latency without load."""
        return self._probing

    def floor_s(self, kind: str = "") -> float:
        """Return the estimated latency without load, in seconds, or 0 if it is unknown.

        `kind` selects a group of calls, and is the name that was passed to `sample()`.
        """
        latency = self._kinds.get(kind)
        return 0.0 if latency is None else latency.floor_s

    def sample(
        self,
        now: float,
        rtt_s: float,
        in_flight: int,
        *,
        dropped: bool = False,
        lag_s: float = 0.0,
        kind: str = "",
    ) -> None:
        """Record a finished call and update the limit.

        Args:
            now: The current time, in seconds.
            rtt_s: The duration of the call.
            in_flight: The number of calls in progress, including this one.
            dropped: Whether the call timed out. Do not report calls that failed immediately.
            lag_s: The current event loop lag.
            kind: A name for calls with similar latency, such as the method path.
        """
        if self._probing:
            # A probe with too few samples continues past its planned end, until `_probe_deadline`.
            if now >= (self._probe_until if self._count >= _PROBE_SAMPLES else self._probe_deadline):
                self._end_probe(now)
            elif now < self._settled_at or now - rtt_s < self._probe_began_at:
                return  # count only calls that started during the probe, and only after the settling time
        latency = self._kinds.get(kind)
        if latency is None:
            latency = self._new_kind(now, kind)
        latency.count += 1
        latency.total_s += rtt_s
        if not self._count:
            self._window_began_at = now
        self._count += 1
        self._dropped += dropped
        if in_flight > self._peak_in_flight:
            self._peak_in_flight = in_flight
        if lag_s > self._lag_s:
            self._lag_s = lag_s
        age_s, enough = now - self._window_began_at, self._count >= _WINDOW_SAMPLES
        if not self._probing and age_s >= (WINDOW_S if enough else _LONGEST_WINDOW_S):
            self._end_window(now, age_s)

    def _new_kind(self, now: float, kind: str) -> _Latency:
        if len(self._kinds) >= MAX_KINDS:
            kind = ""
        return self._kinds.setdefault(kind, _Latency(now))

    def _end_window(self, now: float, age_s: float) -> None:
        seen = [latency for latency in self._kinds.values() if latency.count]
        for latency in seen:
            self._update_floor(latency, now)
        mean_s = sum(latency.total_s for latency in seen) / self._count
        rate_per_s, mean_per_s = self._count / age_s, self._rate_per_s
        self._rate_per_s = mean_per_s + _RATE_SHARE * (rate_per_s - mean_per_s) if mean_per_s else rate_per_s
        with_floor = [latency for latency in seen if latency.floor_s]
        spent_s = sum(latency.total_s for latency in with_floor)
        unloaded_s = sum(latency.floor_s * latency.count for latency in with_floor)
        is_near_limit = self._peak_in_flight * 2 >= self.limit
        self._limit = self._next_limit(
            spent_s / unloaded_s if unloaded_s else 0.0, is_near_limit=is_near_limit
        )
        due_at = self._next_probe_at
        if self._limit <= self._limit_after_probe * _EARLY_PROBE_LIMIT:  # latency may have risen permanently
            due_at -= self._probe_s * (1.0 - _EARLY_PROBE_DELAY)
        if is_near_limit and unloaded_s and now >= due_at:
            # By Little's law, `unloaded_s / age_s` is the concurrency that this traffic needs without queueing.
            self._begin_probe(now, unloaded_s / age_s, mean_s)
        self._forget_window()

    def _update_floor(self, latency: _Latency, now: float) -> None:
        """Update the baseline (no-load) latency estimate from the mean latency of recent calls.

        Concurrent calls slow each other down, so the estimate only increases if the calls ran one at a time.
        """
        latency.batch += latency.count
        latency.batch_s += latency.total_s
        mean_s = latency.batch_s / latency.batch
        if not latency.floor_s:
            if now - latency.since < _FIRST_SETTLING_RTTS * mean_s:
                return  # so far only short calls have ended
            latency.floor_s = mean_s
        elif latency.batch < _FLOOR_SAMPLES:
            return
        elif mean_s < latency.floor_s:
            # A batch can be fast by chance, so adopting every lower mean would underestimate the baseline. Move only
            # halfway.
            latency.floor_s += 0.5 * (mean_s - latency.floor_s)
        elif self._peak_in_flight <= 1:
            latency.floor_s += 0.1 * (mean_s - latency.floor_s)
        latency.batch, latency.batch_s = 0, 0.0

    def _next_limit(self, latency_ratio: float, *, is_near_limit: bool) -> float:
        """Return the new limit. `latency_ratio` is the latency divided by the baseline, or 0 if that is unknown."""
        limit = self._limit
        # `room` is the headroom for a short queue. The gradient never exceeds 1, so only `room` raises the limit.
        gradient, room = 1.0, 0.0
        if latency_ratio:
            gradient, room = min(1.0, self._tolerance / latency_ratio), math.sqrt(limit)
        if self._lag_s > self._target_lag_s:
            gradient, room = min(gradient, self._target_lag_s / self._lag_s), 0.0
        if self._dropped:
            gradient, room = min(gradient, _DROPPED_GRADIENT), 0.0
        target = limit * max(gradient, _LEAST_GRADIENT) + room
        if target > limit and not is_near_limit:
            return limit  # calls do not reach the limit, so it need not grow
        limit += _SMOOTHING * (target - limit)
        return max(float(self.min_limit), min(float(self.max_limit), limit))

    def _begin_probe(self, now: float, needed: float, rtt_s: float) -> None:
        """Start measuring the baseline latency, which is how long calls take when the server is not loaded.

        To reduce the load during the measurement, the concurrency limit is lowered to about half of what the current
        traffic needs.
        """
        self._probing = True
        self._limit_before_probe = self._limit
        # `needed` is only an estimate, so one probe never lowers the limit below a quarter.
        self._limit = max(float(self.min_limit), self._limit / 4, min(self._limit, needed) / 2)
        self._probe_began_at = now
        # Let the calls settle, and then measure for as long again, or up to three times as long if samples are rare.
        self._settled_at = now + _SETTLING_RTTS * rtt_s
        self._probe_until = now + 2 * _SETTLING_RTTS * rtt_s
        self._probe_deadline = now + 4 * _SETTLING_RTTS * rtt_s

    def _end_probe(self, now: float) -> None:
        # The total time of the probe's calls: as the old baselines predict it, and as measured.
        predicted_s = measured_s = 0.0
        for latency in self._kinds.values():
            if latency.count >= _MIN_KIND_SAMPLES:
                predicted_s += latency.floor_s * latency.count
                measured_s += latency.total_s
                latency.floor_s = latency.total_s / latency.count
                latency.batch, latency.batch_s = 0, 0.0
        # Compare the calls that finished during the probe with the number expected at the earlier throughput. The
        # comparison is only meaningful if the calls have reached the lowered limit.
        same_throughput = (
            self._peak_in_flight >= self.limit
            and self._count > (now - self._window_began_at) * self._rate_per_s * _SAME_THROUGHPUT
        )
        # Half the concurrency gave the same throughput or a lower latency.
        was_too_high = same_throughput or measured_s < predicted_s * _IMPROVED_LATENCY
        self._probing = False
        enough = self._limit + math.sqrt(self._limit)  # any additional calls were just queueing
        self._limit = self._limit_after_probe = (
            min(self._limit_before_probe, enough) if was_too_high else self._limit_before_probe
        )
        pause_s = max(self._probe_s, _PROBE_PAUSE_FACTOR * (self._probe_until - self._probe_began_at))
        # If the limit was too high, the lowered limit may be too high as well, so probe again without a pause.
        self._next_probe_at = now if was_too_high else now + pause_s
        self._forget_window()

    def _forget_window(self) -> None:
        self._count = self._dropped = self._peak_in_flight = 0
        self._lag_s = 0.0
        for latency in self._kinds.values():
            latency.count, latency.total_s = 0, 0.0
