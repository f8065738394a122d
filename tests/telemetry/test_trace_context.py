"""Sampling and propagation follow OpenTelemetry and W3C Trace Context."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator

import pytest
from opentelemetry import baggage, propagate, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, ParentBased, TraceIdRatioBased

import rpcfw
from rpcfw.middleware import Propagate
from rpcfw.telemetry import JsonFormatter, Tracing
from tests.support.harness import Harness
from tests.telemetry.conftest import Spans

TRACE, SPAN = "ab" * 16, "cd" * 8
INVALID = [
    f"00-{'z' * 32}-{SPAN}-00",
    f"00-{'0' * 32}-{SPAN}-00",
    f"00-{TRACE}-{'0' * 16}-00",
    f"00-{TRACE.upper()}-{SPAN}-00",
    f"ff-{TRACE}-{SPAN}-00",
    f"00-{TRACE}-{SPAN}-01-more",
    f"00-{TRACE}-{SPAN}-01.",
    "x" * 54 + "0",
    "",
    b"\xff",
]


class SoldOut(rpcfw.ServiceError):
    pass


@rpcfw.service("shop.Probe")
class Probe:
    def __init__(self, following: rpcfw.Client | None = None) -> None:
        self.following = following

    async def logged_trace(self) -> str:
        return json.loads(JsonFormatter().format(logging.makeLogRecord({}))).get("trace_id", "")

    async def metadata(self) -> dict[str, str]:
        if self.following is not None:
            return await self.following.stub(Probe).metadata()
        return {name: str(value) for name, value in rpcfw.current_call().metadata.items()}

    async def tenants(self) -> AsyncIterator[str]:
        for _ in range(2):
            await asyncio.sleep(0)
            yield str(baggage.get_baggage("tenant"))

    @rpcfw.method(raises=[SoldOut])
    async def buy(self) -> None:
        raise SoldOut


class SpreadIds(RandomIdGenerator):
    """Generates trace IDs that are spread evenly over the range that samplers compare."""

    def __init__(self) -> None:
        self.generated: list[int] = []

    def generate_trace_id(self) -> int:
        self.generated.append((len(self.generated) + 1) * 0x9E3779B97F4A7C15 % 2**64)
        return self.generated[-1]


@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("ratio", [None, 0.0])
async def test_each_unsampled_call_has_its_own_trace_id(
    harness: Harness, side: str, ratio: float | None
) -> None:
    ids = SpreadIds()
    spans = Spans(sampler=ParentBased(TraceIdRatioBased(0.01)), id_generator=ids)
    tracing = [Tracing(spans.provider, sample_ratio=ratio)]
    server = await harness.serve(Probe(), observers=tracing)
    probe = harness.connect(server, observers=tracing if side == "client" else []).stub(Probe)
    logged = [int(await probe.logged_trace(), 16) for _ in range(20)]
    assert len(set(logged)) == 20
    assert logged == ids.generated


async def test_services_with_the_same_ratio_keep_the_same_traces(harness: Harness) -> None:
    ids = SpreadIds()
    caller = Spans(sampler=ParentBased(TraceIdRatioBased(0.25)), id_generator=ids)
    callee = Spans(sampler=TraceIdRatioBased(0.25))
    server = await harness.serve(Probe(), observers=[Tracing(callee.provider)])
    probe = harness.connect(server, observers=[Tracing(caller.provider)]).stub(Probe)
    for _ in range(40):
        await probe.logged_trace()
    await harness.settle()
    expected = {trace_id for trace_id in ids.generated if trace_id < 2**62}
    assert len(expected) == 11
    for spans in (caller, callee):
        assert {span.context.trace_id for span in spans.ended()} == expected


async def test_an_invalid_traceparent_starts_a_new_trace(harness: Harness, spans: Spans) -> None:
    probe = harness.connect(await harness.serve(Probe(), observers=[Tracing(spans.provider)])).stub(Probe)
    logged = [
        await rpcfw.with_options(probe, metadata={"traceparent": value}).logged_trace() for value in INVALID
    ]
    await harness.settle()
    assert logged == [f"{span.context.trace_id:032x}" for span in spans.ended()]
    assert TRACE not in logged
    assert all(span.parent is None for span in spans.ended())


async def test_without_tracing_only_a_valid_traceparent_is_logged(harness: Harness) -> None:
    probe = harness.connect(await harness.serve(Probe())).stub(Probe)
    for value in INVALID:
        assert await rpcfw.with_options(probe, metadata={"traceparent": value}).logged_trace() == ""
    for value in (f" 00-{TRACE}-{SPAN}-01\t", f"cc-{TRACE}-{SPAN}-01-future"):
        assert await rpcfw.with_options(probe, metadata={"traceparent": value}).logged_trace() == TRACE


async def test_the_tracestate_of_an_invalid_traceparent_is_not_forwarded(
    harness: Harness, spans: Spans
) -> None:
    tracing = [Tracing(spans.provider)]
    forward = Propagate("traceparent", "tracestate")
    last = harness.connect(await harness.serve(Probe()), observers=tracing, middleware=[forward])
    probe = harness.connect(await harness.serve(Probe(last), observers=tracing)).stub(Probe)
    sent = {"traceparent": f"ff-{TRACE}-{SPAN}-01", "tracestate": "shop=1"}
    assert list(await rpcfw.with_options(probe, metadata=sent).metadata()) == ["traceparent"]


async def test_the_random_flag_of_an_unsampled_trace_is_forwarded(harness: Harness, spans: Spans) -> None:
    tracing = [Tracing(spans.provider)]
    probe = harness.connect(await harness.serve(Probe()), observers=tracing).stub(Probe)
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 8, True, trace.TraceFlags(2)))):
        assert (await probe.metadata())["traceparent"].endswith("-02")


async def test_the_sampler_decides_about_an_unsampled_parent(harness: Harness) -> None:
    spans = Spans(sampler=ParentBased(ALWAYS_OFF, remote_parent_not_sampled=ALWAYS_ON))
    probe = harness.connect(await harness.serve(Probe(), observers=[Tracing(spans.provider)])).stub(Probe)
    await rpcfw.with_options(probe, metadata={"traceparent": f"00-{TRACE}-{SPAN}-00"}).logged_trace()
    await harness.settle()
    assert len(spans.ended()) == 1


async def test_a_global_propagator_that_is_set_after_the_first_call_is_used(
    harness: Harness, spans: Spans
) -> None:
    probe = harness.connect(await harness.serve(Probe()), observers=[Tracing(spans.provider)]).stub(Probe)
    assert "traceparent" in await probe.metadata()
    original = propagate.get_global_textmap()
    propagate.set_global_textmap(W3CBaggagePropagator())
    try:
        assert await probe.metadata() == {}
    finally:
        propagate.set_global_textmap(original)


async def test_a_stream_sees_baggage_and_may_be_closed_by_another_task(
    harness: Harness, spans: Spans, caplog: pytest.LogCaptureFixture
) -> None:
    tracing = [Tracing(spans.provider)]
    probe = harness.connect(await harness.serve(Probe(), observers=tracing), observers=tracing).stub(Probe)
    stream = rpcfw.with_options(probe, metadata={"baggage": "tenant=ada"}).tenants()
    assert await anext(stream) == "ada"
    assert trace.get_current_span() is trace.INVALID_SPAN
    await asyncio.create_task(stream.aclose())
    await harness.settle()
    assert len(spans.ended()) == 2
    assert not caplog.records
    assert [tenant async for tenant in probe.tenants()] == ["None", "None"]


async def test_spans_name_a_declared_error(harness: Harness, spans: Spans) -> None:
    tracing = [Tracing(spans.provider)]
    probe = harness.connect(await harness.serve(Probe(), observers=tracing), observers=tracing).stub(Probe)
    with pytest.raises(SoldOut):
        await probe.buy()
    await harness.settle()
    assert [span.attributes["rpcfw.declared_error"] for span in spans.ended()] == ["SoldOut", "SoldOut"]
