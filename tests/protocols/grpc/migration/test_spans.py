"""OpenTelemetry's gRPC instrumentation creates one server span for each call of a servicer."""

import contextlib

import grpc
import pytest
from opentelemetry.instrumentation import grpc as instrumentation
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorServer, GrpcInstrumentorServer, filters
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from rpcfw.telemetry import Tracing
from tests.protocols.grpc.migration.serving import serving

PARENT = [("traceparent", f"00-{7:032x}-{9:016x}-01")]


@pytest.fixture
def exporter():
    return InMemorySpanExporter()


@pytest.fixture
def provider(exporter):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider


@pytest.fixture
def servicer(notes, provider):
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            if request.name == "abort":
                context.abort(grpc.StatusCode.DATA_LOSS, "gone")
            provider.get_tracer("notes").start_span("query").end()
            return request

        async def List(self, request, context):
            await context.write(self.Get(request, context))

    return Notes()


@contextlib.contextmanager
def active(instrumentor, provider):
    instrumentor.instrument(tracer_provider=provider)
    try:
        yield
    finally:
        instrumentor.uninstrument()


def server_spans(exporter):
    return [span for span in exporter.get_finished_spans() if span.kind is SpanKind.SERVER]


async def call_both_methods(notes, servicer, **options):
    async with serving(notes, servicer, **options) as channel:
        stub = notes.stubs.NotesStub(channel)
        await stub.Get(notes.Note(), metadata=PARENT)
        assert [each async for each in stub.List(notes.Note(), metadata=PARENT)] == [notes.Note()]


@pytest.mark.parametrize("instrumentor", [GrpcInstrumentorServer, GrpcAioInstrumentorServer])
async def test_a_server_span_continues_the_trace_of_the_caller(
    notes, servicer, provider, exporter, instrumentor
):
    with active(instrumentor(), provider):
        await call_both_methods(notes, servicer)
    spans = server_spans(exporter)
    assert [span.name for span in spans] == ["/notes.Notes/Get", "/notes.Notes/List"]
    assert {(span.context.trace_id, span.parent.span_id) for span in spans} == {(7, 9)}
    queries = [span for span in exporter.get_finished_spans() if span.name == "query"]
    assert [query.parent for query in queries] == [span.context for span in spans]


async def test_the_span_has_the_status_of_the_call(notes, servicer, provider, exporter):
    with active(GrpcInstrumentorServer(), provider):
        async with serving(notes, servicer) as channel:
            call = notes.stubs.NotesStub(channel).Get(notes.Note(name="abort"))
            assert (await call.code(), await call.details()) == (grpc.StatusCode.DATA_LOSS, "gone")
    [span] = server_spans(exporter)
    assert span.attributes["rpc.grpc.status_code"] == 15
    assert span.status.status_code is StatusCode.ERROR
    assert "gone" in span.status.description


async def test_the_filter_of_the_instrumentation_applies(notes, servicer, provider, exporter):
    with active(GrpcInstrumentorServer(filter_=filters.method_name("List")), provider):
        await call_both_methods(notes, servicer)
    assert [span.name for span in server_spans(exporter)] == ["/notes.Notes/List"]


async def test_there_are_no_spans_after_the_instrumentation_is_removed(notes, servicer, provider, exporter):
    with active(GrpcInstrumentorServer(), provider):
        pass
    await call_both_methods(notes, servicer)
    assert server_spans(exporter) == []


@pytest.mark.parametrize("option", ["observers", "interceptors"])
async def test_a_server_that_is_already_traced_gets_no_second_span(
    notes, servicer, provider, exporter, option
):
    tracer = Tracing(provider) if option == "observers" else instrumentation.server_interceptor(provider)
    with active(GrpcInstrumentorServer(), provider):
        async with serving(notes, servicer, **{option: [tracer]}) as channel:
            await notes.stubs.NotesStub(channel).Get(notes.Note())
    assert len(server_spans(exporter)) == 1
