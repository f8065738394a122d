"""A stand-in for Jaeger or the OpenTelemetry Collector, which keeps the spans that it receives in memory."""

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1 import trace_pb2


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """A timed operation in one process, as part of a trace. The root's `parent_id` is empty."""

    name: str
    trace_id: bytes
    span_id: bytes
    parent_id: bytes
    service: str
    pid: int
    began_ns: int
    ended_ns: int
    attributes: dict[str, Any]
    failed: bool


class Collector(ThreadingHTTPServer):
    """Receives spans as OTLP over HTTP, on a free port."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ExportHandler)
        self.spans: list[Span] = []

    def environment(self, service: str) -> dict[str, str]:
        """Return the variables that make `opentelemetry-instrument` send a program's spans here."""
        return {
            "OTEL_SERVICE_NAME": service,
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{self.server_port}",
            "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
            "OTEL_EXPERIMENTAL_RESOURCE_DETECTORS": "process",  # adds the process ID
            "OTEL_BSP_SCHEDULE_DELAY": "200",  # milliseconds between exports
            "OTEL_METRICS_EXPORTER": "none",
            "OTEL_LOGS_EXPORTER": "none",
            "no_proxy": "127.0.0.1",
        }

    async def trace_of(self, request_id: str, count: int) -> list[Span]:
        """Wait for `count` spans of an HTTP request, and return those that have arrived, ordered by start time."""
        for _ in range(400):
            if len(self._spans_of(request_id)) >= count:
                break
            await asyncio.sleep(0.05)
        return sorted(self._spans_of(request_id), key=lambda span: span.began_ns)

    def _spans_of(self, request_id: str) -> list[Span]:
        trace_ids = {span.trace_id for span in self.spans if span.attributes.get("request_id") == request_id}
        return [span for span in self.spans if span.trace_id in trace_ids]


class ExportHandler(BaseHTTPRequestHandler):
    """Adds the spans of each request to the collector."""

    def do_POST(self) -> None:
        """Accept one batch of spans."""
        assert isinstance(self.server, Collector)
        self.server.spans.extend(spans_in(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response_only(HTTPStatus.OK)
        self.end_headers()


@contextlib.contextmanager
def collecting() -> Iterator[Collector]:
    """Run a collector in a thread until the block exits."""
    with Collector() as collector:
        threading.Thread(target=collector.serve_forever).start()
        try:
            yield collector
        finally:
            collector.shutdown()


def spans_in(body: bytes) -> Iterator[Span]:
    """Parse the body of an export request."""
    for batch in ExportTraceServiceRequest.FromString(body).resource_spans:
        resource = as_dict(batch.resource.attributes)
        for scope in batch.scope_spans:
            for span in scope.spans:
                yield Span(
                    name=span.name,
                    trace_id=span.trace_id,
                    span_id=span.span_id,
                    parent_id=span.parent_span_id,
                    service=resource["service.name"],
                    pid=resource["process.pid"],
                    began_ns=span.start_time_unix_nano,
                    ended_ns=span.end_time_unix_nano,
                    attributes=as_dict(span.attributes),
                    failed=span.status.code == trace_pb2.Status.STATUS_CODE_ERROR,
                )


def as_dict(attributes: Iterable[KeyValue]) -> dict[str, Any]:
    """Return the attributes whose values are strings or integers."""
    values: dict[str, Any] = {}
    for each in attributes:
        if each.value.HasField("string_value"):
            values[each.key] = each.value.string_value
        elif each.value.HasField("int_value"):
            values[each.key] = each.value.int_value
    return values
