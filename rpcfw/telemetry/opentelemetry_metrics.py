"""Exports metrics to OpenTelemetry through a `MetricProducer`, which an SDK reader polls.

This avoids OpenTelemetry's instruments, which would cost several microseconds per call.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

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
from rpcfw.telemetry.measurement import Distribution, Measurement, MetricKind
from rpcfw.telemetry.outcomes import SCHEMA_URL
from rpcfw.telemetry.store import MetricStore


class OpenTelemetryMetrics(Observer, MetricProducer):
    """An observer that collects client and server metrics for the OpenTelemetry SDK.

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
        self._started_at = time.time_ns()

    def attach(self, owner: Any) -> Observer:
        """Return the observer for a server or client."""
        return self._store.attach(owner)

    def produce(self, timeout_millis: float = 10_000) -> Iterable[ScopeMetrics]:
        """Return all current metrics. Called by the SDK's metric reader."""
        # `timeout_millis` is part of the SDK's interface. It has no effect, because the metrics are already in memory.
        now = time.time_ns()
        metrics = [self._metric(measurement, now) for measurement in self._store.measure()]
        return [ScopeMetrics(InstrumentationScope("rpcfw", schema_url=SCHEMA_URL), metrics, SCHEMA_URL)]

    def _metric(self, measurement: Measurement, now: int) -> Metric:
        data: Sum | Gauge | Histogram
        total = AggregationTemporality.CUMULATIVE
        if measurement.kind is MetricKind.HISTOGRAM:
            data = Histogram(list(self._distributions(measurement, now)), total)
        else:
            points = [
                NumberDataPoint(dict(point.attributes), self._started_at, now, point.value)
                for point in measurement.points
                if not isinstance(point.value, Distribution)
            ]
            data = (
                Sum(points, total, is_monotonic=True)
                if measurement.kind is MetricKind.COUNTER
                else Gauge(points)
            )
        return Metric(measurement.name, measurement.description, measurement.unit, data)

    def _distributions(self, measurement: Measurement, now: int) -> Iterator[HistogramDataPoint]:
        for point in measurement.points:
            if isinstance(point.value, Distribution):
                buckets = list(point.value.buckets)
                yield HistogramDataPoint(
                    attributes=dict(point.attributes),
                    start_time_unix_nano=self._started_at,
                    time_unix_nano=now,
                    count=sum(buckets),
                    sum=point.value.total,
                    bucket_counts=buckets,
                    explicit_bounds=point.value.bounds,
                    # These arguments are required, but `Distribution` does not track its extremes.
                    min=None,
                    max=None,
                )
