"""A custom observer, Prometheus and OpenTelemetry metrics, traces, and the access log."""

import asyncio
import io
import json
import logging

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry, generate_latest

import rpcfw
from rpcfw.telemetry import AccessLog, JsonFormatter, OpenTelemetryMetrics, PrometheusMetrics, Tracing


@rpcfw.service("shop.Orders")
class Orders:
    async def price(self, amount: int) -> int:
        return 4 * amount


class Recorder(rpcfw.Observer):
    def __init__(self) -> None:
        self.calls = []

    def begin(self, seen: rpcfw.ObservedCall) -> str:
        return seen.call.method.path

    def end(self, seen: rpcfw.ObservedCall, token: str) -> None:
        self.calls.append((seen.side, token, seen.code, seen.reply_bytes))


async def main() -> None:
    recorder, registry, metrics = Recorder(), CollectorRegistry(), OpenTelemetryMetrics()
    reader, spans, tracer = InMemoryMetricReader(metric_producers=[metrics]), InMemorySpanExporter(), TracerProvider()
    meter = MeterProvider([reader])
    tracer.add_span_processor(SimpleSpanProcessor(spans))
    observers = [recorder, PrometheusMetrics(registry=registry), metrics, Tracing(tracer)]
    logger, handler = logging.getLogger("rpcfw.access"), logging.StreamHandler(io.StringIO())
    handler.setFormatter(JsonFormatter())
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        async with (
            rpcfw.serve(Orders(), observers=[*observers, AccessLog()]) as server,
            rpcfw.connect(server.endpoint, observers=observers) as client,
        ):
            assert await client.stub(Orders).price(2) == 8
            assert b"shop.Orders" in generate_latest(registry)
            assert reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        meter.shutdown()
        tracer.shutdown()
    sides = rpcfw.Side.SERVER, rpcfw.Side.ATTEMPT, rpcfw.Side.CLIENT
    assert set(recorder.calls) == {(side, "shop.Orders/price", None, 1) for side in sides}
    assert {"CLIENT", "SERVER"} <= {span.kind.name for span in spans.get_finished_spans()}
    assert len({span.context.trace_id for span in spans.get_finished_spans()}) == 1
    assert "price" in str(json.loads(handler.stream.getvalue()))


if __name__ == "__main__":
    asyncio.run(main())
