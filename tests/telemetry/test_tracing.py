"""Spans of calls: one tree over all hops, with retries and hedges, sampled as OpenTelemetry specifies."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, ClassVar

import pydantic
import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, ParentBased, Sampler, TraceIdRatioBased
from opentelemetry.trace import StatusCode

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.generic import generic_stub
from rpcfw.middleware import Hedge, Retry
from rpcfw.telemetry import AccessLog, Tracing
from rpcfw.testing._loop.virtual_clock import VirtualClock
from tests.support.harness import Harness
from tests.telemetry.conftest import Spans


@rpcfw.service("shop.Hop")
class Hop:
    """Calls the next hop, if there is one."""

    def __init__(self, following: rpcfw.Client | None = None, failures: int = 0) -> None:
        self.following = following
        self.failures = failures
        self.metadata: list[dict[str, Any]] = []
        self.tenants: list[object] = []

    @rpcfw.idempotent
    async def go(self) -> int:
        self.metadata.append(dict(rpcfw.current_call().metadata))
        self.tenants.append(baggage.get_baggage("tenant"))
        if self.failures:
            self.failures -= 1
            raise RpcError(Code.UNAVAILABLE, "not now")
        return 1 + (await self.following.stub(Hop).go() if self.following is not None else 0)

    async def items(self, count: int) -> AsyncIterator[int]:
        for number in range(count):
            yield number

    @rpcfw.in_thread
    def in_thread(self) -> int:
        with trace.get_tracer("shop", tracer_provider=PROVIDERS[-1]).start_as_current_span("read the disk"):
            return 1

    async def wait(self) -> None:
        await asyncio.sleep(0)

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def missing(self) -> None:
        raise RpcError(Code.NOT_FOUND, "no such order")

    async def broken(self) -> None:
        raise ValueError("out of tea")


PROVIDERS: list[trace.TracerProvider] = []


class Traced:
    """Servers and clients that are traced."""

    def __init__(self, harness: Harness, spans: Spans, **options: Any) -> None:
        self.harness = harness
        self.observers: list[rpcfw.Observer] = [Tracing(spans.provider, **options)]

    async def serve(self, service: Hop) -> rpcfw.Server:
        return await self.harness.serve(service, observers=self.observers)

    def connect(self, *servers: rpcfw.Server, middleware: Sequence[rpcfw.Middleware] = ()) -> rpcfw.Client:
        return self.harness.connect(*servers, observers=self.observers, middleware=middleware)


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_trace_over_four_hops_with_a_retry_and_a_hedge_is_one_tree(
    virtual_clock: VirtualClock,
) -> None:
    harness, spans = Harness("mem"), Spans(resource=Resource({}))  # the default resource starts threads
    traced = Traced(harness, spans)
    fourth = [await traced.serve(Hop()), await traced.serve(Hop())]
    third = await traced.serve(Hop(traced.connect(*fourth, middleware=[Hedge(after_s=0.0)]), failures=1))
    second = await traced.serve(Hop(traced.connect(third, middleware=[Retry(first_wait_s=0.0)])))
    first = await traced.serve(Hop(traced.connect(second)))
    assert await traced.connect(first).stub(Hop).go() == 4
    await harness.settle()
    ended = spans.ended()
    assert len({span.context.trace_id for span in ended}) == 1
    known = {span.context.span_id: span for span in ended}
    parents = [known[span.parent.span_id] if span.parent is not None else None for span in ended]
    assert parents.count(None) == 1
    kinds = Counter(
        (span.kind.name, span.name, parent.kind.name if parent else "", parent.name if parent else "")
        for span, parent in zip(ended, parents, strict=True)
    )
    call, attempt = "shop.Hop/go", "shop.Hop/go attempt"
    served = kinds.pop(("SERVER", call, "CLIENT", attempt)) + kinds.pop(("SERVER", call, "CLIENT", call))
    assert served in (5, 6)  # whether a server saw the hedge that lost
    assert kinds == {
        ("CLIENT", call, "", ""): 1,
        ("CLIENT", call, "SERVER", call): 3,
        ("CLIENT", attempt, "CLIENT", call): 2,  # the retry and the hedge
    }
    assert [span.attributes["rpcfw.attempt"] for span in ended if span.name == attempt] == [2, 2]
    failed = [
        dict(event.attributes) for span in ended for event in span.events if event.name == "attempt failed"
    ]
    assert {"rpcfw.attempt": 1, "rpc.status_code": "UNAVAILABLE"}.items() <= failed[0].items()
    await harness.close()


async def test_a_span_has_the_names_and_attributes_of_the_conventions(harness: Harness, spans: Spans) -> None:
    traced = Traced(harness, spans)
    client = traced.connect(await traced.serve(Hop()))
    with pytest.raises(RpcError):
        await client.stub(Hop).broken()
    await harness.settle()
    server, call = spans.ended()
    about = {"rpc.system.name": "rpcfw", "rpc.method": "shop.Hop/broken", "rpc.status_code": "UNKNOWN"}
    for span in (server, call):
        assert about.items() <= dict(span.attributes or {}).items()
        assert (span.attributes or {})["error.type"] == "UNKNOWN"
        assert span.status.status_code is StatusCode.ERROR
    assert (call.attributes or {})["server.address"] == "0"
    assert server.instrumentation_scope is not None
    assert server.instrumentation_scope.schema_url == "https://opentelemetry.io/schemas/1.45.0"
    assert [event.name for event in server.events] == ["exception"]
    assert [event.name for event in call.events] == ["attempt failed"]


async def test_call_spans_are_unchanged_beside_an_observer_of_attempts(
    virtual_clock: VirtualClock,
) -> None:
    harness = Harness("mem")

    async def outcomes(*others: rpcfw.Observer) -> list[dict[str, Any]]:
        spans, hop = Spans(resource=Resource({})), Hop()  # the default resource starts threads
        traced = Traced(harness, spans)
        traced.observers += others
        stub = harness.connect(await traced.serve(hop), observers=traced.observers).stub(Hop)
        for failures in (0, 0, 1, 3):
            hop.failures = failures
            await asyncio.gather(stub.go(), return_exceptions=True)
        hop.failures = 0
        for name in ("missing", "broken"):
            with pytest.raises(RpcError):
                await getattr(stub, name)()
        with pytest.raises(RpcError, match="deadline"):
            await rpcfw.with_options(stub, timeout_s=0.01).hang()
        await harness.settle()
        known = {span.context.span_id: span.name for span in spans.ended()}
        return [
            {
                "name": (span.kind.name, span.name, known[span.parent.span_id] if span.parent else ""),
                "about": sorted(name for name in span.attributes or {} if "peer" not in name),
                "peer": "network.peer.address" in (span.attributes or {}),
                "status": (span.status.status_code, (span.attributes or {})["rpc.status_code"]),
                "events": [
                    (event.name, (event.attributes or {}).get("rpc.status_code")) for event in span.events
                ],
            }
            for span in sorted(spans.ended(), key=lambda span: span.start_time or 0)
        ]

    alone = await outcomes()
    assert alone == await outcomes(rpcfw.Observer())
    assert len(alone) == 20
    await harness.close()


async def test_a_caller_error_marks_only_client_spans_as_failed(harness: Harness, spans: Spans) -> None:
    traced = Traced(harness, spans)
    client = traced.connect(await traced.serve(Hop()))
    with pytest.raises(RpcError):
        await client.stub(Hop).missing()
    await harness.settle()
    server, call = spans.ended()
    assert server.status.status_code is StatusCode.UNSET
    assert "error.type" not in (server.attributes or {})
    assert (server.attributes or {})["rpc.status_code"] == "NOT_FOUND"
    assert call.status.status_code is StatusCode.ERROR


async def test_spans_of_a_handler_are_below_that_of_its_call_also_in_a_thread(
    harness: Harness, spans: Spans
) -> None:
    traced = Traced(harness, spans)
    PROVIDERS.append(spans.provider)
    with trace.get_tracer("shop", tracer_provider=spans.provider).start_as_current_span("a request"):
        await traced.connect(await traced.serve(Hop())).stub(Hop).in_thread()
    await harness.settle()
    assert spans.tree() == [
        "INTERNAL a request",
        "  CLIENT shop.Hop/in_thread",
        "    SERVER shop.Hop/in_thread",
        "      INTERNAL read the disk",
    ]


async def test_the_span_of_a_stream_lasts_until_its_end(harness: Harness, spans: Spans) -> None:
    traced = Traced(harness, spans)
    reading = traced.connect(await traced.serve(Hop())).stub(Hop).items(3)
    assert await anext(reading) == 0
    assert not [span for span in spans.ended() if span.kind is trace.SpanKind.CLIENT]
    assert [number async for number in reading] == [1, 2]
    await harness.settle()
    assert [(span.attributes or {}).get("rpcfw.items_received") for span in spans.ended()] == [0, 3]


@pytest.mark.parametrize("others", [[], [rpcfw.Observer()]], ids=["alone", "beside others"])
@pytest.mark.parametrize("ratio", [None, 0.0])
async def test_a_trace_that_is_not_sampled_stays_so_over_all_hops(
    harness: Harness, ratio: float | None, others: list[rpcfw.Observer]
) -> None:
    nothing = Spans(sampler=ParentBased(ALWAYS_OFF if ratio is None else ALWAYS_ON))
    everything = Spans()  # a server that samples all traces that begin there
    quiet, eager = Traced(harness, nothing, sample_ratio=ratio), Traced(harness, everything)
    quiet.observers += others
    eager.observers += others
    last = Hop()
    middle = Hop(eager.connect(await eager.serve(last)))
    client = quiet.connect(await eager.serve(middle))
    for _ in range(2):
        await client.stub(Hop).go()
    await harness.settle()
    assert nothing.ended() == everything.ended() == ()
    received, forwarded = (
        [known["traceparent"].split("-") for known in hop.metadata] for hop in (middle, last)
    )
    assert not any(int(flags, 16) & trace.TraceFlags.SAMPLED for *_, flags in received + forwarded)
    assert [fields[1] for fields in received] == [fields[1] for fields in forwarded]
    assert len({fields[1] for fields in received}) == 2
    assert len({fields[2] for fields in received + forwarded}) == 4


@pytest.mark.parametrize("sampler", [ParentBased(ALWAYS_ON), ParentBased(ALWAYS_OFF)], ids=["sampled", "not"])
async def test_baggage_and_tracestate_travel_with_every_trace(harness: Harness, sampler: Sampler) -> None:
    spans = Spans(sampler=sampler)
    traced = Traced(harness, spans)
    last = Hop()
    middle = Hop(traced.connect(await traced.serve(last)))
    parent = trace.SpanContext(7, 8, True, trace.TraceFlags(1), trace.TraceState([("shop", "4711")]))
    known = baggage.set_baggage("tenant", "ada", trace.set_span_in_context(trace.NonRecordingSpan(parent)))
    token = context.attach(known)
    try:
        await traced.connect(await traced.serve(middle)).stub(Hop).go()
    finally:
        context.detach(token)
    assert last.tenants == middle.tenants == ["ada"]
    assert last.metadata[0]["tracestate"] == "shop=4711"
    assert last.metadata[0]["traceparent"].startswith(f"00-{7:032x}-")


async def test_a_sampler_that_does_not_follow_its_parent_is_asked(harness: Harness) -> None:
    spans = Spans(sampler=ALWAYS_ON)
    quiet = Traced(harness, Spans(), sample_ratio=0.0)
    await quiet.connect(await Traced(harness, spans).serve(Hop())).stub(Hop).go()
    await harness.settle()
    assert [span.kind for span in spans.ended()] == [trace.SpanKind.SERVER]


async def test_the_share_of_the_usual_sampler_holds_and_a_sampled_call_is_so_on_all_hops(
    harness: Harness,
) -> None:
    spans = Spans(sampler=ParentBased(TraceIdRatioBased(0.25)))
    traced = Traced(harness, spans)
    middle = Hop(traced.connect(await traced.serve(Hop())))
    client = traced.connect(await traced.serve(middle))
    for _ in range(400):
        await client.stub(Hop).go()
    await harness.settle()
    traces = Counter(span.context.trace_id for span in spans.ended())
    assert 50 <= len(traces) <= 150
    assert set(traces.values()) == {4}


async def test_a_server_traces_the_sampled_ones_among_calls_that_return_wait_and_fail(
    harness: Harness, spans: Spans
) -> None:
    stub = harness.connect(await Traced(harness, spans).serve(Hop())).stub(Hop)
    known = [f"00-{7:032x}-{number:016x}-{number % 2:02x}" for number in range(1, 5)]
    for name in ("go", "wait", "missing", "go"):
        for told in known:
            await asyncio.gather(
                getattr(rpcfw.with_options(stub, metadata={"traceparent": told}), name)(),
                return_exceptions=True,
            )
    await harness.settle()
    found = Counter(
        (span.name, span.parent.span_id, span.attributes["rpc.status_code"]) for span in spans.ended()
    )
    assert found == {
        (f"shop.Hop/{name}", parent, code): times
        for parent in (1, 3)
        for name, code, times in (("go", "OK", 2), ("wait", "OK", 1), ("missing", "NOT_FOUND", 1))
    }


async def test_sample_ratio_applies_to_new_traces_only(harness: Harness) -> None:
    spans = Spans()
    tracing = Tracing(spans.provider, sample_ratio=0.2)
    server = await harness.serve(Hop())
    stub = harness.connect(server, observers=[tracing]).stub(Hop)
    for _ in range(1000):
        await stub.go()
    assert 120 <= len(spans.ended()) <= 280  # six standard deviations
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 8, True, trace.TraceFlags(1)))):
        for _ in range(10):
            await stub.go()
    assert sum(span.context.trace_id == 7 for span in spans.ended()) == 10


async def test_without_an_sdk_the_callers_trace_is_passed_on(harness: Harness) -> None:
    tracing = Tracing(trace.NoOpTracerProvider())
    last = Hop()
    middle = Hop(harness.connect(await harness.serve(last, observers=[tracing]), observers=[tracing]))
    server = await harness.serve(middle, observers=[tracing])
    told = f"00-{7:032x}-{8:016x}-01"
    stub = rpcfw.with_options(harness.connect(server).stub(Hop), metadata={"traceparent": told})
    assert await stub.go() == 2
    assert last.metadata == [{"traceparent": told}]


def test_a_share_of_traces_is_from_0_to_1() -> None:
    with pytest.raises(ValueError, match=r"sample_ratio must be between 0 .*, got 2"):
        Tracing(sample_ratio=2)


async def test_a_subclass_sees_the_calls_of_a_client() -> None:
    class Listed(Tracing):
        paths: ClassVar[list[str]] = []

        def begin(self, seen: rpcfw.ObservedCall) -> Any:
            self.paths.append(seen.call.method.path)
            return super().begin(seen)

    async with (
        rpcfw.serve(Hop(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint, observers=[Listed()]) as client,
    ):
        await client.stub(Hop).go()
    assert set(Listed.paths) == {"shop.Hop/go"}


class SignUp(pydantic.BaseModel):
    password: str = pydantic.Field(min_length=12)


@rpcfw.service
class Accounts:
    async def sign_up(self, form: SignUp) -> None: ...

    @rpcfw.method(oneway=True)
    async def sign_up_later(self, form: SignUp) -> None: ...

    async def fail(self, code: str, message: str) -> None:
        raise RpcError(Code[code], message)


async def test_a_rejected_password_is_in_no_span_and_no_log(spans: Spans, caplog) -> None:
    caplog.set_level("DEBUG", "rpcfw")
    observers = [Tracing(spans.provider), AccessLog()]
    async with (
        rpcfw.serve(Accounts(), observers=observers) as server,
        rpcfw.connect(server.endpoint, observers=observers) as client,
    ):
        accounts = await generic_stub(client, "Accounts")
        await accounts.call("sign_up_later", form={"password": "hunter2"})
        with pytest.raises(RpcError, match="INVALID_ARGUMENT"):
            await accounts.call("sign_up", form={"password": "hunter2"})
    assert "hunter2" not in "".join(span.to_json() for span in spans.ended())
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize(
    ("code", "recorded"),
    [("INVALID_ARGUMENT", "INVALID_ARGUMENT"), ("INTERNAL", "INTERNAL"), ("DATA_LOSS", "the message")],
)
async def test_a_span_has_no_message_that_can_quote_a_value(
    harness: Harness, spans: Spans, code: str, recorded: str
) -> None:
    traced = Traced(harness, spans)
    client = traced.connect(await traced.serve(Accounts()))
    with pytest.raises(RpcError, match="the message"):
        await client.stub(Accounts).fail(code, "the message")
    await harness.settle()
    assert {span.status.description for span in spans.ended()} - {None} == {recorded}
