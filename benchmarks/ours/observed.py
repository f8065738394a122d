"""The same call with observers: metrics, traces and an access log."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from opentelemetry.context import Context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased
from opentelemetry.trace import Span, SpanKind

import rpcfw
from benchmarks.orders import Order, OrderBook
from benchmarks.ours.orders import Caller, Variant
from benchmarks.subject import Subject
from rpcfw.telemetry import AccessLog, PrometheusMetrics, Tracing


class _Nowhere(SpanExporter):
    """An exporter that discards spans."""

    def export(self, spans: Sequence[object]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def _provider(ratio: float = 1.0) -> TracerProvider:
    provider = TracerProvider(sampler=ParentBased(TraceIdRatioBased(ratio)))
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


class _Spans:
    """Makes a span for one of a hundred calls, with the attributes that `Tracing` gives it."""

    def __init__(self) -> None:
        self._tracer = _provider().get_tracer("benchmarks")
        self._left = 100

    def begin(self, kind: SpanKind) -> Span | None:
        """The span of a call, if it gets one."""
        self._left -= 1
        if self._left:
            return None
        self._left = 100
        about = {"rpc.system.name": "rpcfw", "rpc.method": "bench.Orders/get_order"}
        return self._tracer.start_span("bench.Orders/get_order", Context(), kind, about)

    def end(self, span: Span) -> None:
        """The call has ended."""
        span.set_attributes(
            {"rpc.status_code": "OK", "network.peer.address": "127.0.0.1", "network.peer.port": 7000}
        )
        span.end()


class _SpannedBook(OrderBook):
    def __init__(self) -> None:
        super().__init__()
        self._spans = _Spans()

    async def get_order(self, order_id: int) -> Order:
        span = self._spans.begin(SpanKind.SERVER)
        order = self._orders[order_id]
        if span is not None:
            self._spans.end(span)
        return order


class SpansAlone(Observed):
    """The SDK's part of `Tracing`: no observers, but the spans."""

    orders = _SpannedBook

    def _get_order(self, client: rpcfw.Client) -> Caller:
        call, spans = super()._get_order(client), _Spans()

        async def traced(span: Span) -> object:
            order = await call()
            spans.end(span)
            return order

        def choose() -> Awaitable[object]:
            span = spans.begin(SpanKind.CLIENT)
            return call() if span is None else traced(span)

        return choose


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
        "traces, 1 %", "Tracing(sample_ratio=0.01)", lambda: [Tracing(_provider(), sample_ratio=0.01)]
    ),
    "spans": SpansAlone("the SDK's part of that", "no observers, a span for 1 %"),
    "sdk": Observed(
        "traces, 1 % by the SDK", "Tracing(), TraceIdRatioBased(0.01)", lambda: [Tracing(_provider(0.01))]
    ),
    "all": Observed("traces, all", "Tracing()", lambda: [Tracing(_provider())]),
    "log": Observed("access log, 1 %", "AccessLog(sample_ratio=0.01)", _sampled_log),
    "both": Observed(
        "metrics and traces, 1 %",
        "PrometheusMetrics(), Tracing(sample_ratio=0.01)",
        lambda: [PrometheusMetrics(), Tracing(_provider(), sample_ratio=0.01)],
    ),
}
