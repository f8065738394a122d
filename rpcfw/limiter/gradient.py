"""Gradient: an adaptive concurrency limit. It grows while latency is as low as without load, and shrinks otherwise.

The rule is that of Netflix's concurrency-limits (``Gradient2``): the limit times the ratio of the latency without load
to the present one, plus room for a short queue. There the latency without load is a long average, which a long overload
raises. Here it is measured, as in brpc's auto limiter and TCP BBR: now and then the limit is lowered for a moment. Each
method has a latency of its own. No I/O and no clock.
"""

from __future__ import annotations

import math

INITIAL_LIMIT = 40
MAX_LIMIT = 1000
WINDOW_S = 0.1
PROBE_S = 15.0
MAX_KINDS = 1000
"""Further kinds share one measurement."""
TARGET_LAG_S = 0.05

_WINDOW_SAMPLES = 20
_LONGEST_WINDOW_S = 1.0
_SMOOTHING = 0.4
_RATE_SHARE = 0.2
_LEAST_GRADIENT = 0.5
_DROPPED_GRADIENT = 0.8
_FLOOR_SAMPLES = 100
_PROBE_SAMPLES = 30
_SETTLING = 3
"""Round trips until a changed limit shows: queued calls have ended, and most of the long ones."""
_FIRST_SETTLING = 5
"""The same for the first measurement. Until then only short calls have ended, so the mean is too low."""
_ENOUGH = 3
"""Samples of a kind that a probe needs to measure its latency."""
_CHANGED = 0.5
"""When the limit has fallen to this share since the last probe, the next one comes sooner,"""
_SOONEST = 1 / 8
"""after this share of the usual time."""
_PAUSE = 6
"""The least pause between probes, as a multiple of a probe's length."""
_AS_MUCH = 0.65
"""Another probe follows if half as many calls still reached this share of the throughput,"""
_IMPROVED = 0.6
"""or if latency fell to this share of the latency without load that was known before."""


class _Latency:
    """The latencies of one kind of call.

    Attributes:
        count: samples of this window,
        total_s: their sum.
        batch: samples since the latency without load was last updated,
        batch_s: their sum.
        floor_s: the latency without load; 0 while it is not known.
        since: when the first sample came.
    """

    __slots__ = ("batch", "batch_s", "count", "floor_s", "since", "total_s")

    def __init__(self, since: float) -> None:
        self.since = since
        self.count = self.batch = 0
        self.total_s = self.batch_s = self.floor_s = 0.0


class Gradient:
    """An adaptive limit on calls in progress. Report each call that ends with `sample`, and apply `limit`.

    Args:
        initial_limit: the limit at the start.
        min_limit: the least limit, at least 1.
        max_limit: the greatest limit.
        tolerance: accepted latency, as a multiple of the latency without load; at least 1.
        target_lag_s: lag of the event loop above which the limit shrinks, whatever the latency.
        probe_s: seconds between two measurements of the latency without load, while calls reach the limit. Each takes
            a few round trips at about half the throughput.

    Raises:
        ValueError: the limits are not in order, or a number is out of its range.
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
                f"min_limit={min_limit!r}, initial_limit={initial_limit!r}, max_limit={max_limit!r}: "
                "give them in this order, from 1 up"
            )
        if not tolerance >= 1 or not target_lag_s > 0 or not probe_s > 0:
            raise ValueError(
                f"tolerance={tolerance!r} must be at least 1, target_lag_s={target_lag_s!r} and "
                f"probe_s={probe_s!r} more than 0 seconds"
            )
        self.min_limit = min_limit
        self.max_limit = max_limit
        self._tolerance = tolerance
        self._target_lag_s = target_lag_s
        self._probe_s = probe_s
        self._limit = float(initial_limit)
        self._kinds: dict[str, _Latency] = {}
        self._began_at = -math.inf
        self._count = self._dropped = self._peak = 0
        self._lag_s = 0.0
        self._rate_per_s = 0.0
        self._probe_at = -math.inf  # at once: latencies measured under load from the start would be too high
        self._probing = False
        self._probed_at = self._settled_at = self._probe_until = self._give_up_at = 0.0
        self._limit_before = self._reference = self._limit

    @property
    def limit(self) -> int:
        """The number of calls that may be in progress."""
        return max(self.min_limit, min(self.max_limit, int(self._limit)))

    @property
    def probing(self) -> bool:
        """Whether the limit is lowered for a moment, to measure the latency without load."""
        return self._probing

    def floor_s(self, kind: str = "") -> float:
        """The latency without load of a kind of call, in seconds; 0 while it is not known."""
        known = self._kinds.get(kind)
        return 0.0 if known is None else known.floor_s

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
        """A call has ended.

        Args:
            now: the time, in seconds.
            rtt_s: its duration.
            in_flight: number of calls in progress, this one included.
            dropped: it did not end in time. Do not report calls that failed at once.
            lag_s: lag of the event loop.
            kind: calls with the same latency, such as those of one method.
        """
        if self._probing:
            if now >= (self._probe_until if self._count >= _PROBE_SAMPLES else self._give_up_at):
                self._end_probe(now)
            elif now < self._settled_at or now - rtt_s < self._probed_at:
                return  # only calls that began during the probe count, once the long ones among them end as well
        known = self._kinds.get(kind)
        if known is None:
            known = self._new_kind(now, kind)
        known.count += 1
        known.total_s += rtt_s
        if not self._count:
            self._began_at = now
        self._count += 1
        self._dropped += dropped
        if in_flight > self._peak:
            self._peak = in_flight
        if lag_s > self._lag_s:
            self._lag_s = lag_s
        age_s, enough = now - self._began_at, self._count >= _WINDOW_SAMPLES
        if not self._probing and age_s >= (WINDOW_S if enough else _LONGEST_WINDOW_S):
            self._end_window(now, age_s)

    def _new_kind(self, now: float, kind: str) -> _Latency:
        if len(self._kinds) >= MAX_KINDS:
            kind = ""
        return self._kinds.setdefault(kind, _Latency(now))

    def _end_window(self, now: float, age_s: float) -> None:
        seen = [known for known in self._kinds.values() if known.count]
        for known in seen:
            self._look_at_floor(known, now)
        mean_s = sum(known.total_s for known in seen) / self._count
        rate_per_s, known_per_s = self._count / age_s, self._rate_per_s
        self._rate_per_s = (
            known_per_s + _RATE_SHARE * (rate_per_s - known_per_s) if known_per_s else rate_per_s
        )
        seen = [known for known in seen if known.floor_s]
        spent_s = sum(known.total_s for known in seen)
        unloaded_s = sum(known.floor_s * known.count for known in seen)
        binds = self._peak * 2 >= self.limit
        self._limit = self._next_limit(spent_s / unloaded_s if unloaded_s else 0.0, binds=binds)
        due_at = self._probe_at
        if self._limit <= self._reference * _CHANGED:  # latency may have risen for good
            due_at -= self._probe_s * (1.0 - _SOONEST)
        if binds and unloaded_s and now >= due_at:
            self._begin_probe(now, unloaded_s / age_s, mean_s)
        self._forget_window()

    def _look_at_floor(self, known: _Latency, now: float) -> None:
        """Lower the latency without load to what is measured; raise it only when calls run one at a time."""
        known.batch += known.count
        known.batch_s += known.total_s
        mean_s = known.batch_s / known.batch
        if not known.floor_s:
            if now - known.since < _FIRST_SETTLING * mean_s:
                return  # so far only short calls have ended
            known.floor_s = mean_s
        elif known.batch < _FLOOR_SAMPLES:
            return
        elif mean_s < known.floor_s:
            known.floor_s += 0.5 * (mean_s - known.floor_s)  # half: the least of many is too low
        elif self._peak <= 1:
            known.floor_s += 0.1 * (mean_s - known.floor_s)
        known.batch, known.batch_s = 0, 0.0

    def _next_limit(self, stretch: float, *, binds: bool) -> float:
        limit = self._limit
        gradient, room = 1.0, 0.0
        if stretch:
            gradient, room = min(1.0, self._tolerance / stretch), math.sqrt(limit)
        if self._lag_s > self._target_lag_s:
            gradient, room = min(gradient, self._target_lag_s / self._lag_s), 0.0
        if self._dropped:
            gradient, room = min(gradient, _DROPPED_GRADIENT), 0.0
        target = limit * max(gradient, _LEAST_GRADIENT) + room
        if target > limit and not binds:
            return limit  # calls do not reach the limit, so it need not grow
        limit += _SMOOTHING * (target - limit)
        return max(float(self.min_limit), min(float(self.max_limit), limit))

    def _begin_probe(self, now: float, needed: float, rtt_s: float) -> None:
        """Lower the limit to about half of the calls that the present throughput needs."""
        self._probing = True
        self._limit_before = self._limit
        self._limit = max(float(self.min_limit), self._limit / 4, min(self._limit, needed) / 2)
        self._probed_at = now
        self._settled_at = now + _SETTLING * rtt_s
        self._probe_until = now + 2 * _SETTLING * rtt_s
        self._give_up_at = now + 4 * _SETTLING * rtt_s

    def _end_probe(self, now: float) -> None:
        before = after = 0.0
        for known in self._kinds.values():
            if known.count >= _ENOUGH:
                before += known.floor_s * known.count
                after += known.total_s
                known.floor_s = known.total_s / known.count
                known.batch, known.batch_s = 0, 0.0
        as_much = (
            self._peak >= self.limit and self._count > (now - self._began_at) * self._rate_per_s * _AS_MUCH
        )
        too_many = as_much or after < before * _IMPROVED  # half as many calls did as much, or ran faster
        self._probing = False
        enough = self._limit + math.sqrt(self._limit)  # further calls only waited
        self._limit = self._reference = min(self._limit_before, enough) if too_many else self._limit_before
        pause_s = max(self._probe_s, _PAUSE * (self._probe_until - self._probed_at))
        self._probe_at = now if too_many else now + pause_s
        self._forget_window()

    def _forget_window(self) -> None:
        self._count = self._dropped = self._peak = 0
        self._lag_s = 0.0
        for known in self._kinds.values():
            known.count, known.total_s = 0, 0.0
