"""Exports metrics through `prometheus_client`, converting OpenTelemetry names to Prometheus conventions."""

# An optional extra may be missing:
# pyright: reportMissingImports=false

import contextlib
import functools
import itertools
import os
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from prometheus_client import (
    GC_COLLECTOR,
    PLATFORM_COLLECTOR,
    PROCESS_COLLECTOR,
    REGISTRY,
    CollectorRegistry,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from rpcfw._core.observers.observer import Observer
from rpcfw.telemetry.measurement import (
    PROMETHEUS_UNITS,
    Distribution,
    Measurement,
    MetricKind,
    prometheus_name,
)
from rpcfw.telemetry.multiprocess import MetricFiles, SharedCallMetrics
from rpcfw.telemetry.store import MetricStore


class PrometheusMetrics(Observer):
    """An observer that collects client and server metrics for Prometheus.

    Instances that use the same registry share their counters. Process metrics are also added to the registry: CPU time,
    memory, file descriptors, event loop lag and garbage collection pauses.

    If `PROMETHEUS_MULTIPROC_DIR` is set and you use the global registry, client metrics are also written there.

    Args:
        registry: The `prometheus_client` registry. Defaults to the global registry.
        buckets_s: The upper bounds of the call duration histograms, in seconds. They apply to all instances with this
            registry. Defaults to the OpenTelemetry recommendation, from 5 ms to 10 s.

    Example:
        ```python
        metrics = PrometheusMetrics()
        async with rpcfw.serve(Shop(), observers=[metrics]) as server, MetricsPage("127.0.0.1:9100"):
            await server.wait_closed()
        ```
    """

    def __init__(
        self, registry: CollectorRegistry = REGISTRY, *, buckets_s: Iterable[float] | None = None
    ) -> None:
        self.registry = registry
        self._store = _store_of(registry)
        if buckets_s is not None:
            self._store.set_buckets(buckets_s)

    def attach(self, owner: Any) -> Observer:
        """Return the observer for a server or client."""
        return self._store.attach(owner)


_stores: weakref.WeakKeyDictionary[CollectorRegistry, MetricStore] = weakref.WeakKeyDictionary()


def _store_of(registry: CollectorRegistry) -> MetricStore:
    store = _stores.get(registry)
    if store is None:
        store = _stores[registry] = MetricStore()
        if registry is not REGISTRY:
            _add_process_metrics(registry)
        # Another registry may be the one with the `MultiProcessCollector`, and would then export each metric twice.
        elif "PROMETHEUS_MULTIPROC_DIR" in os.environ:
            files = MetricFiles(store.owners.measure_clients)
            store.client_metrics = functools.partial(SharedCallMetrics, files)
        registry.register(_Exported(store))
    return store


def _add_process_metrics(registry: CollectorRegistry) -> None:
    """Register prometheus_client's default collectors, unless the registry already has their metrics."""
    names: set[str] = set()
    # A user-defined collector may fail until the application has started.
    with contextlib.suppress(Exception):
        names.update(metric.name for metric in registry.collect())
    for collector in (PROCESS_COLLECTOR, PLATFORM_COLLECTOR, GC_COLLECTOR):
        if names.isdisjoint(metric.name for metric in collector.collect()):
            registry.register(collector)


class _Exported(Collector):
    """A `prometheus_client` collector that exposes the metrics in a `MetricStore`."""

    def __init__(self, store: MetricStore) -> None:
        self._store = store

    def describe(self) -> Iterable[Metric]:
        """Return an empty tuple, so that registering the collector does not trigger a collection."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the stored metrics as Prometheus metric families."""
        for measurement in self._store.measure():
            yield family_of(measurement)


def family_of(measurement: Measurement) -> Metric:
    """Convert a `Measurement` to a Prometheus metric family.

    For example, `rpc.server.call.duration` becomes `rpc_server_call_duration_seconds`.
    """
    name = prometheus_name(measurement.name)
    unit = PROMETHEUS_UNITS[measurement.unit]
    labels = [prometheus_name(label) for label in measurement.labels]
    make: Any = _FAMILIES[measurement.kind]
    family: Metric = make(name, measurement.description, labels=labels, unit=unit)
    add: Any = family.add_metric  # type: ignore[attr-defined]  # each kind has its own signature
    for point in measurement.points:
        values = [str(point.attributes.get(label, "")) for label in measurement.labels]
        if isinstance(point.value, Distribution):
            add(values, _buckets(point.value), point.value.total)
        else:
            add(values, point.value)
    return family


_FAMILIES = {
    MetricKind.COUNTER: CounterMetricFamily,
    MetricKind.GAUGE: GaugeMetricFamily,
    MetricKind.HISTOGRAM: HistogramMetricFamily,
}


def _buckets(value: Distribution) -> list[tuple[str, float]]:
    """Return the cumulative count of each histogram bucket, with its upper bound.

    The buckets are copied first, since other threads may update them.
    """
    bounds = [*(str(float(bound)) for bound in value.bounds), "+Inf"]
    return list(zip(bounds, itertools.accumulate(list(value.buckets)), strict=True))
