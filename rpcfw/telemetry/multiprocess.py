"""Writes client metrics to the files of the multiprocess mode of `prometheus_client`.

In that mode, any worker of a web server answers a scrape from the files of all workers, and ignores custom collectors.
Only the library's own metric classes write those files, so each call updates them as well as the `MetricStore`.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false

import asyncio
import functools
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from prometheus_client import Counter, Gauge, Histogram

from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.observers.observer import ObservedCall, Side
from rpcfw.errors import Code
from rpcfw.telemetry.calls import CallMetrics
from rpcfw.telemetry.measurement import PROMETHEUS_UNITS, Measurement, MetricKind, prometheus_name
from rpcfw.telemetry.outcomes import OK, declared_name, error_type
from rpcfw.telemetry.targets import Attributes

STATE_DELAY_S = 1.0
"""How long after a call the state of the clients, such as their nodes, is written. Reading it can be slow."""
_IN_PROGRESS = "rpcfw.client.calls_in_progress"


class MetricFiles:
    """The client metrics of this process in the shared folder.

    Args:
        measure_clients: Returns the metrics for the state of the clients.
    """

    def __init__(self, measure_clients: Callable[[], Iterable[Measurement]]) -> None:
        self._measure_clients = measure_clients
        self._metrics: dict[str, tuple[Any, Sequence[str]]] = {}
        self._written: dict[Any, float] = {}  # the last value of each series of the clients' state
        self._state_lock = threading.Lock()  # each blocking client may have its own thread
        self._state_due_at = float("-inf")

    def declare(self, measurement: Measurement, buckets_s: Sequence[float] = ()) -> None:
        """Create the metric for a measurement, unless it exists."""
        if measurement.name in self._metrics:
            return
        arguments = (
            prometheus_name(measurement.name),
            measurement.description,
            [prometheus_name(label) for label in measurement.labels],
        )
        # No registry, because the store already exports these names.
        options: dict[str, Any] = {"unit": PROMETHEUS_UNITS[measurement.unit], "registry": None}
        metric: Histogram | Counter | Gauge
        if measurement.kind is MetricKind.HISTOGRAM:
            metric = Histogram(*arguments, buckets=buckets_s, **options)
        elif measurement.kind is MetricKind.COUNTER:
            metric = Counter(*arguments, **options)
        elif measurement.name == _IN_PROGRESS:
            metric = Gauge(*arguments, multiprocess_mode="livesum", **options)
        else:  # all workers see the same nodes, so each gets its own series
            metric = Gauge(*arguments, multiprocess_mode="liveall", **options)
        self._metrics.setdefault(measurement.name, (metric, measurement.labels))

    def series(self, name: str, attributes: Attributes) -> Any:
        """Return one series of a declared metric."""
        metric, labels = self._metrics[name]
        return metric.labels(*(attributes.get(label, "") for label in labels)) if labels else metric

    def write_state_soon(self, now: float) -> None:
        """Write the state of the clients after a delay, unless that is already scheduled."""
        if now >= self._state_due_at:
            self._state_due_at = now + STATE_DELAY_S
            asyncio.get_running_loop().call_later(STATE_DELAY_S, self._write_state)

    def _write_state(self) -> None:
        with self._state_lock:
            values: dict[Any, Any] = {}
            for measurement in self._measure_clients():
                self.declare(measurement)
                for point in measurement.points:
                    values[self.series(measurement.name, point.attributes)] = point.value
            for series in values.keys() | self._written.keys():
                if isinstance(series, Gauge):
                    series.set(values.get(series, 0))  # the files cannot forget a series that has gone
                elif series in values:
                    series.inc(max(0, values[series] - self._written.get(series, 0)))
            self._written |= values


class SharedCallMetrics(CallMetrics):
    """An observer that collects the call metrics of clients, and also writes them to `MetricFiles`."""

    def __init__(
        self, files: MetricFiles, target: Mapping[str, str | int] | None, on_first: Callable[[], None]
    ) -> None:
        super().__init__(Side.CLIENT, target, on_first)
        self._files = files
        self._series = functools.cache(self._find_series)

    def counter(self, method: MethodSpec) -> None:
        """Return None, because every call needs `begin` and `end`."""

    def begin(self, seen: ObservedCall) -> Any:
        """Record the start of a call."""
        if not self.methods:  # the buckets can change until the first call
            for measurement in self.measure():
                self._files.declare(measurement, self.buckets_s)
        self._series(_IN_PROGRESS, seen.call.method.path).inc()
        return super().begin(seen)

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Record the end of a call."""
        super().end(seen, token)
        method = seen.call.method
        self._series(_IN_PROGRESS, method.path).dec()
        declared = "" if seen.code is None else declared_name(method, seen.error)
        self._series("rpc.client.call.duration", method.path, seen.code, declared).observe(seen.duration_s)
        if declared:
            self._series("rpcfw.client.declared_errors", method.path, seen.code, declared).inc()
        if seen.refused:
            self._series("rpcfw.client.refused_calls", method.path, seen.code).inc()
        if method.kind is not CallKind.UNARY:
            self._series("rpcfw.client.items_sent", method.path).inc(seen.items_sent)
            self._series("rpcfw.client.items_received", method.path).inc(seen.items_received)
        self._files.write_state_soon(seen.ended_at)

    def _find_series(self, name: str, path: str, code: Code | None = None, declared: str = "") -> Any:
        labels = {**self._labels_of(path), "rpc.status_code": OK}
        if code is not None:
            labels["rpc.status_code"] = code.name
            labels["error.type"] = error_type(code, Side.CLIENT, declared)
        return self._files.series(name, labels)
