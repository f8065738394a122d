"""Exports metrics to OpenTelemetry through a `MetricProducer`, which an SDK reader polls.

This avoids OpenTelemetry's instruments, which would cost several microseconds per call.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false

import time
from collections.abc import Iterable, Iterator
from typing import Any

import opentelemetry.metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import (
    AggregationTemporality,
    Gauge,
    Histogram,
    HistogramDataPoint,
    Metric,
    MetricProducer,
    NumberDataPoint,
    ScopeMetrics,
    Sum,
)
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from rpcfw._core.observers.observer import Observer
from rpcfw._core.text.logs import get_logger
from rpcfw.telemetry.measurement import Distribution, Measurement, MetricKind, Point
from rpcfw.telemetry.outcomes import SCHEMA_URL
from rpcfw.telemetry.store import MetricStore

logger = get_logger("rpcfw")

_INSTRUMENTS = {
    MetricKind.COUNTER: opentelemetry.metrics.Counter,
    MetricKind.HISTOGRAM: opentelemetry.metrics.Histogram,
}
"""The instrument whose preferred temporality applies to each kind of metric."""

_Series = tuple[str, frozenset[tuple[str, str | int]]]
"""The name of a metric, and the attributes of one of its points."""


class OpenTelemetryMetrics(Observer, MetricProducer):
    """An observer that collects client and server metrics for the OpenTelemetry SDK.

    Counters and histograms are exported as deltas if the reader or its exporter prefers that. In that case, do not
    pass the same observer to another reader.

    Args:
        buckets_s: The upper bounds of the call duration histograms, in seconds. Defaults to the OpenTelemetry
            recommendation, from 5 ms to 10 s.

    Example:
        ```python
        metrics = OpenTelemetryMetrics()
        reader = PeriodicExportingMetricReader(OTLPMetricExporter(), metric_producers=[metrics])
        set_meter_provider(MeterProvider([reader]))
        async with rpcfw.serve(Shop(), observers=[metrics]):
            ...
        ```
    """

    def __init__(self, *, buckets_s: Iterable[float] | None = None) -> None:
        self._store = MetricStore()
        if buckets_s is not None:
            self._store.set_buckets(buckets_s)
        self._started_at = self._produced_at = time.time_ns()
        self._exported_sums: dict[_Series, float] = {}
        self._exported_distributions: dict[_Series, Distribution] = {}
        self._has_warned = False

    def attach(self, owner: Any) -> Observer:
        """Return the observer for a server or client."""
        return self._store.attach(owner)

    def produce(self, timeout_millis: float = 10_000) -> Iterable[ScopeMetrics]:
        """Return all current metrics. Called by the SDK's metric reader."""
        # `timeout_millis` is part of the SDK's interface. It has no effect, because the metrics are already in memory.
        now = time.time_ns()
        delta_kinds = self._delta_kinds()
        metrics = []
        for measurement in self._store.measure():
            data = self._data(measurement, now, is_delta=measurement.kind in delta_kinds)
            if data.data_points:  # Prometheus rejects a whole request if one of its metrics has none
                metrics.append(Metric(measurement.name, measurement.description, measurement.unit, data))
        self._produced_at = now
        return [ScopeMetrics(InstrumentationScope("rpcfw", schema_url=SCHEMA_URL), metrics, SCHEMA_URL)]

    def _delta_kinds(self) -> set[MetricKind]:
        """Return the kinds of metrics to export as deltas."""
        preferences = _delta_preferences(self)
        # After a reader has received totals, its first delta would repeat them.
        if len(preferences) == 1 and not self._has_warned:
            return preferences[0]
        # `produce` cannot tell several readers apart, so each would receive only some of the deltas.
        if any(preferences) and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "a metric reader prefers deltas, but receives cumulative values because %d readers share one "
                "producer; create one OpenTelemetryMetrics for each reader",
                len(preferences),
            )
        return set()

    def _data(self, measurement: Measurement, now: int, *, is_delta: bool) -> Sum | Gauge | Histogram:
        if is_delta:
            points: Iterable[Point] = self._changes(measurement)
            start = self._produced_at
            temporality = AggregationTemporality.DELTA
        else:
            points = measurement.points
            start = self._started_at
            temporality = AggregationTemporality.CUMULATIVE
        data_points = [_data_point(point, start, now) for point in points]
        if measurement.kind is MetricKind.HISTOGRAM:
            return Histogram(data_points, temporality)
        if measurement.kind is MetricKind.COUNTER:
            return Sum(data_points, temporality, is_monotonic=True)
        return Gauge(data_points)

    def _changes(self, measurement: Measurement) -> Iterator[Point]:
        """Yield the increase of each series since its last export. As in the SDK, an unchanged series has no point."""
        for point in measurement.points:
            series = measurement.name, frozenset(point.attributes.items())
            if isinstance(point.value, Distribution):
                exported = self._exported_distributions.setdefault(series, Distribution(point.value.bounds))
                added = point.value.since(exported)
                if added.count:
                    exported.merge(added)
                    yield Point(point.attributes, added)
            elif (increase := point.value - self._exported_sums.get(series, 0)) > 0:
                self._exported_sums[series] = point.value
                yield Point(point.attributes, increase)


def _delta_preferences(producer: MetricProducer) -> list[set[MetricKind]]:
    """Return the kinds of metrics that each reader of a producer prefers as deltas.

    A reader takes its preference from its exporter, which may take it from the environment. The SDK neither applies it
    to a producer's metrics nor passes it to `produce`, so this function reads private attributes.
    """
    preferences = []
    for reader in list(getattr(MeterProvider, "_all_metric_readers", ())):
        if producer not in getattr(reader, "_metric_producers", ()) or _is_closed(reader):
            continue
        kinds = set()
        for instrument, temporality in getattr(reader, "_instrument_class_temporality", {}).items():
            if temporality is AggregationTemporality.DELTA:
                kinds |= {kind for kind, base in _INSTRUMENTS.items() if issubclass(instrument, base)}
        preferences.append(kinds)
    return preferences


def _is_closed(reader: object) -> bool:
    """Return whether a periodic reader has shut down. Its thread collects once more before it ends."""
    thread = getattr(reader, "_daemon_thread", None)
    return getattr(reader, "_shutdown", False) and not (thread and thread.is_alive())


def _data_point(point: Point, start: int, now: int) -> Any:
    """Convert a point to the SDK's class for its value. The times are in nanoseconds."""
    if not isinstance(point.value, Distribution):
        return NumberDataPoint(dict(point.attributes), start, now, point.value)
    buckets = list(point.value.buckets)
    return HistogramDataPoint(
        attributes=dict(point.attributes),
        start_time_unix_nano=start,
        time_unix_nano=now,
        count=sum(buckets),
        sum=point.value.total,
        bucket_counts=buckets,
        explicit_bounds=point.value.bounds,
        # These arguments are required, but `Distribution` does not track its extremes.
        min=None,
        max=None,
    )
