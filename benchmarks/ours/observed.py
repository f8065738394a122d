"""The same call with observers: metrics, traces and an access log."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

import rpcfw
from benchmarks.ours.orders import Variant
from benchmarks.subject import Subject
from rpcfw.telemetry import AccessLog, PrometheusMetrics, Tracing


class _Nowhere(SpanExporter):
    """An exporter that discards spans."""

    def export(self, spans: Sequence[object]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def tracer_provider(ratio: float = 1.0) -> TracerProvider:
    """Return a provider that samples this share of new traces, and discards their spans in batches."""
    provider = TracerProvider(sampler=ParentBasedTraceIdRatio(ratio))
    provider.add_span_processor(BatchSpanProcessor(_Nowhere()))
    return provider


class Observed(Variant):
    """Observers on both sides."""

    def __init__(
        self, name: str, setting: str, make: Callable[[], Sequence[rpcfw.Observer]] = lambda: ()
    ) -> None:
        self.name, self.setting = name, setting  # type: ignore[misc]
        self._make = make

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with rpcfw.serve(self.orders(), listen=self.listen(), observers=self._make()) as server:
            ready(self.address(server))
            await server.wait_closed()

    def connect(self, address: str) -> rpcfw.Client:
        return rpcfw.connect(address, observers=self._make())


def _sampled_log() -> Sequence[rpcfw.Observer]:
    logger = logging.getLogger("benchmarks.access")
    logger.addHandler(logging.NullHandler())
    logger.propagate = False
    logger.setLevel(logging.INFO)
    return [AccessLog(logger, sample_ratio=0.01)]


SUBJECTS: dict[str, Subject] = {
    "off": Observed("off", "no observers"),
    "metrics": Observed("metrics", "PrometheusMetrics()", lambda: [PrometheusMetrics()]),
    "traces": Observed(
        "traces, 1 %", "Tracing(), ParentBasedTraceIdRatio(0.01)", lambda: [Tracing(tracer_provider(0.01))]
    ),
    "all": Observed("traces, all", "Tracing()", lambda: [Tracing(tracer_provider())]),
    "log": Observed("access log, 1 %", "AccessLog(sample_ratio=0.01)", _sampled_log),
    "both": Observed(
        "metrics and traces, 1 %",
        "PrometheusMetrics(), Tracing(), ParentBasedTraceIdRatio(0.01)",
        lambda: [PrometheusMetrics(), Tracing(tracer_provider(0.01))],
    ),
}
