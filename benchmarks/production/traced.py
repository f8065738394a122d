"""The production call in rpcfw, with 1% of the calls traced on both sides."""

from collections.abc import Sequence

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

from benchmarks.production.on_rpcfw import calling, serving
from benchmarks.production.subject import ProductionSubject
from rpcfw.telemetry import Tracing


class _DiscardingExporter(SpanExporter):
    """An exporter that discards spans."""

    def export(self, spans: Sequence[object]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


_PROVIDER = TracerProvider(sampler=ParentBasedTraceIdRatio(1.0))
_PROVIDER.add_span_processor(BatchSpanProcessor(_DiscardingExporter()))

SUBJECT = ProductionSubject(
    lambda: serving([Tracing(_PROVIDER, sample_ratio=0.01)]),
    lambda address, token: calling(address, token, observers=[Tracing(_PROVIDER, sample_ratio=0.01)]),
)
