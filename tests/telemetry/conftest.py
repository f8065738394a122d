"""Where servers and clients meet in memory, and where their metrics and spans end."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

from rpcfw.telemetry import PrometheusMetrics
from tests.support.harness import Harness


@pytest_asyncio.fixture
async def harness() -> AsyncIterator[Harness]:
    harness = Harness("mem")
    yield harness
    await harness.close()


class Metrics(PrometheusMetrics):
    """Metrics with a registry of their own, and what is in it."""

    def __init__(self) -> None:
        super().__init__(CollectorRegistry())

    def value(self, name: str, **labels: str) -> float | None:
        """The sum of the samples of that name which have these labels; None where there is none."""
        found = [
            sample.value
            for metric in self.registry.collect()
            for sample in metric.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        ]
        return sum(found) if found else None

    def labels(self, name: str) -> list[dict[str, str]]:
        """Return the labels of each sample with this name."""
        return [
            dict(sample.labels)
            for metric in self.registry.collect()
            for sample in metric.samples
            if sample.name == name
        ]


@pytest.fixture
def metrics() -> Metrics:
    return Metrics()


class Spans:
    """A provider of spans, and those that have ended."""

    def __init__(self, **options: Any) -> None:
        self._ended = InMemorySpanExporter()
        self.provider = TracerProvider(**options)
        self.provider.add_span_processor(SimpleSpanProcessor(self._ended))

    def ended(self) -> tuple[ReadableSpan, ...]:
        return self._ended.get_finished_spans()

    def tree(self) -> list[str]:
        """Return each span's kind and name below its parent, with children in start order."""
        spans = sorted(self.ended(), key=lambda span: span.start_time or 0)
        known = {span.context.span_id for span in spans}

        def below(parent: int | None, depth: int) -> list[str]:
            return [
                line
                for span in spans
                if (span.parent.span_id if span.parent and span.parent.span_id in known else None) == parent
                for line in (
                    f"{'  ' * depth}{span.kind.name} {span.name}",
                    *below(span.context.span_id, depth + 1),
                )
            ]

        return below(None, 0)


@pytest.fixture
def spans() -> Spans:
    return Spans()
