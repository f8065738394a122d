"""Tracing without a collector. Each process writes its spans to its own file, and the tour reads all the files.

In production, use a `BatchSpanProcessor` with an OTLP exporter instead.
"""

import dataclasses
import json
import os
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """A timed operation in one process, as part of a trace."""

    name: str
    trace_id: str
    span_id: str
    parent_id: str | None
    service: str
    pid: int
    began_at: datetime
    ended_at: datetime
    attributes: dict[str, Any]
    failed: bool


def write_traces(service: str, folder: Path) -> None:
    """Configure this process to write each finished span as one line to a file in `folder`."""
    pid = os.getpid()
    file = (folder / f"{service}-{pid}.spans").open("a")
    exporter = ConsoleSpanExporter(out=file, formatter=lambda span: f"{span.to_json(indent=None)}\n")
    provider = TracerProvider(resource=Resource.create({"service.name": service, "process.pid": pid}))
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)


def read_spans(folder: Path) -> list[Span]:
    """Return the spans of all processes, ordered by start time."""
    spans = [read_span(line) for path in folder.glob("*.spans") for line in path.read_text().splitlines()]
    return sorted(spans, key=lambda span: span.began_at)


def trace_of(request_id: str, spans: Sequence[Span]) -> list[Span]:
    """Return the spans that belong to one HTTP request."""
    (trace_id,) = [span.trace_id for span in spans if span.attributes.get("request_id") == request_id]
    return [span for span in spans if span.trace_id == trace_id]


def read_span(line: str) -> Span:
    """Parse a line written by the exporter."""
    span = json.loads(line)
    resource = span["resource"]["attributes"]
    return Span(
        name=span["name"],
        trace_id=span["context"]["trace_id"],
        span_id=span["context"]["span_id"],
        parent_id=span["parent_id"],
        service=resource["service.name"],
        pid=resource["process.pid"],
        began_at=datetime.fromisoformat(span["start_time"]),
        ended_at=datetime.fromisoformat(span["end_time"]),
        attributes=span["attributes"],
        failed=span["status"]["status_code"] == "ERROR",
    )
