"""The shortcuts for unsampled calls give the same results as OpenTelemetry's propagator and SDK."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import os
import random
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import (
    ALWAYS_OFF,
    ALWAYS_ON,
    DEFAULT_OFF,
    DEFAULT_ON,
    ParentBased,
    ParentBasedTraceIdRatio,
    Sampler,
    TraceIdRatioBased,
)
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.auth import BearerToken
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Hedge, Retry
from rpcfw.telemetry import Tracing
from rpcfw.telemetry.unsampled import follows_parent
from tests.seed import seeded_rng
from tests.support.harness import Harness
from tests.telemetry.conftest import Metrics, Spans


class General(Tracing):
    """A subclass takes no shortcuts."""


class Inverted(ParentBased):
    """Has the description of the default sampler, but samples the children of unsampled spans."""

    def should_sample(self, parent_context: Any, *arguments: Any, **options: Any) -> Any:
        is_sampled = trace.get_current_span(parent_context).get_span_context().trace_flags.sampled
        return (ALWAYS_OFF if is_sampled else ALWAYS_ON).should_sample(parent_context, *arguments, **options)


SAMPLERS = {
    "default": DEFAULT_ON,
    "off": DEFAULT_OFF,
    "ratio": ParentBasedTraceIdRatio(0.3),
    "composed": ParentBased(TraceIdRatioBased(0.3)),
    "without parent": TraceIdRatioBased(0.5),
    "remote": ParentBased(ALWAYS_OFF, remote_parent_not_sampled=ALWAYS_ON),
    "local": ParentBased(ALWAYS_OFF, local_parent_not_sampled=ALWAYS_ON),
    "subclass": Inverted(ALWAYS_ON),
}


class SeededIds(RandomIdGenerator):
    def __init__(self) -> None:
        self._rng = random.Random(1)

    def generate_trace_id(self) -> int:
        return self._rng.getrandbits(self._rng.choice([64, 128]))

    def generate_span_id(self) -> int:
        return self._rng.getrandbits(self._rng.choice([40, 64]))


@rpcfw.service("shop.AttemptRecorder")
class AttemptRecorder:
    """Records the metadata and the trace context of each attempt."""

    def __init__(self, spans: Spans) -> None:
        self.seen: list[object] = []
        self.failures = 0
        self._tracer = spans.provider.get_tracer("shop")

    @rpcfw.idempotent
    async def go(self) -> None:
        self.seen += [rpcfw.current_call().metadata, trace.get_current_span().get_span_context()]
        await asyncio.sleep(0)
        with self._tracer.start_as_current_span("inner") as inner:
            self.seen += [inner.get_span_context(), dict(baggage.get_all())]
        if self.failures:
            self.failures -= 1
            raise RpcError(Code.UNAVAILABLE, "not now")


def headers(rng: random.Random) -> dict[str, str | bytes]:
    trace_id, span_id = (rng.getrandbits(bits) * (rng.random() < 0.9) for bits in (128, 64))
    parent = f"00-{trace_id:032x}-{span_id:016x}-{rng.choice([0, 0, 0, 2, 2, 1, 3, 4, 0x20]):02x}"
    if rng.random() < 0.3:
        at = rng.choice([0, 1, 55, rng.randrange(55)])
        parent = parent[:at] + rng.choice(["", "f", "A", "-", " ", "\n", "-00", "\u0661"]) + parent[at + 1 :]
    chances = {
        ("traceparent", parent): 0.7,
        ("traceparent", parent.encode()): 0.05,
        ("tracestate", rng.choice(["a=1", "", "?"])): 0.15,
        ("baggage", "tenant=ada"): 0.15,
        ("note", f"\xabtraceparent\xd97{parent}"): 0.1,
        ("key", b"\x01"): 0.2,
    }
    return dict(pair for pair, chance in chances.items() if rng.random() < chance)


def ambient(rng: random.Random) -> context.Context:
    """Return a context for a caller."""
    made = context.Context()
    if rng.random() < 0.6:
        flags, state = rng.choice([0, 0, 2, 1, 4]), [("a", "1")] * (rng.random() < 0.2)
        ids = rng.getrandbits(128) * (rng.random() < 0.9), rng.getrandbits(64)
        span = trace.SpanContext(*ids, rng.random() < 0.5, trace.TraceFlags(flags), trace.TraceState(state))
        made = trace.set_span_in_context(trace.NonRecordingSpan(span), made)
    return baggage.set_baggage("tenant", "bob", made) if rng.random() < 0.15 else made


async def run(
    harness: Harness, make: Callable[[Spans], Tracing], sampler: Sampler, side: str, seed: float
) -> Any:
    """Make generated calls, and return everything that tracing has an effect on."""
    rng, spans = random.Random(seed), Spans(sampler=sampler, id_generator=SeededIds(), resource=Resource({}))
    recorder, observers = AttemptRecorder(spans), [make(spans), Metrics()]
    server = await harness.serve(recorder, observers=observers if side == "server" else [])
    retry = Retry(first_wait_s=0.0, budget=RetryBudget(1.0))
    stub = harness.connect(
        server, observers=observers if side == "client" else [], middleware=[BearerToken("t"), retry]
    ).stub(AttemptRecorder)
    for _ in range(120):
        recorder.failures = rng.choice([0, 0, 0, 1])
        metadata = headers(rng) if side == "server" or rng.random() < 0.3 else {}
        call = rpcfw.with_options(stub, metadata=metadata).go()
        token = context.attach(known := ambient(rng))  # the context of the `await` counts
        await call
        assert context.get_current() is known
        context.detach(token)
    await harness.settle()
    ended = [(span.name, span.context, span.parent, len(span.events)) for span in spans.ended()]
    return recorder.seen, ended


@pytest.mark.slow_cases
@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize(
    ("sampler", "ratio"), [*itertools.product(SAMPLERS, [0.3]), ("default", None), ("ratio", None)]
)
async def test_shortcuts_agree_with_opentelemetry(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, sampler: str, ratio: float | None, side: str
) -> None:
    monkeypatch.setattr("rpcfw.telemetry.tracing.new_rng", lambda: random.Random(2))
    seed = seeded_rng().random()
    quick, general = [
        await run(
            harness,
            lambda spans, cls=cls: cls(spans.provider, sample_ratio=ratio),
            SAMPLERS[sampler],
            side,
            seed,
        )
        for cls in (Tracing, General)
    ]
    assert quick == general


@pytest.mark.parametrize("given", [None, TraceContextTextMapPropagator()])
async def test_unsampled_calls_do_not_run_the_default_propagator(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, given: Any
) -> None:
    spans = Spans(sampler=DEFAULT_ON)
    monkeypatch.delattr(TraceContextTextMapPropagator, "inject")
    monkeypatch.setattr(TraceContextTextMapPropagator, "extract", None)
    recorder, observers = (
        AttemptRecorder(spans),
        [Tracing(spans.provider, propagator=given, sample_ratio=0.0)],
    )
    stub = harness.connect(await harness.serve(recorder, observers=observers), observers=observers).stub(
        AttemptRecorder
    )
    for _ in range(3):
        await stub.go()
    assert len({metadata["traceparent"] for metadata in recorder.seen[::4]}) == 3
    assert not caplog.records


@pytest.mark.both_loops(uvloop="scenarios")
async def test_the_hedges_of_an_unsampled_call_share_its_trace(harness: Harness, spans: Spans) -> None:
    recorder = AttemptRecorder(spans)
    servers = [await harness.serve(recorder) for _ in range(2)]
    observers = [Tracing(spans.provider, sample_ratio=0.0)]
    client = harness.connect(*servers, observers=observers, middleware=[Hedge(after_s=0.0)])
    await client.ready(AttemptRecorder, nodes=2)
    await client.stub(AttemptRecorder).go()
    await harness.settle()
    first, second = (
        seen["traceparent"].split("-") for seen in recorder.seen if isinstance(seen, dict) and seen
    )
    assert first[1] == second[1]
    assert first[2] != second[2]


async def test_each_new_client_draws_its_own_samples(harness: Harness, spans: Spans) -> None:
    tracing, server = Tracing(spans.provider, sample_ratio=0.5), await harness.serve(AttemptRecorder(Spans()))
    for _ in range(40):
        await harness.connect(server, observers=[tracing]).stub(AttemptRecorder).go()
    assert 0 < len(spans.ended()) < 40


class ExtractsOnly(W3CBaggagePropagator):
    fields = frozenset()

    def extract(self, carrier: Any, context: Any = None, getter: Any = None) -> Any:
        getter.get(carrier, "b3")
        return context


class SetsValue(W3CBaggagePropagator):
    def extract(self, carrier: Any, known: Any = None, getter: Any = None) -> Any:
        return context.set_value("tenant", "ada", super().extract(carrier, known, getter))


class InjectsMore(W3CBaggagePropagator):
    def inject(self, carrier: Any, context: Any = None, setter: Any = None) -> None:
        super().inject(carrier, context, setter)
        carrier["request-id"] = "r1"


class InjectsSometimes(W3CBaggagePropagator):
    tenant = None

    def inject(self, carrier: Any, context: Any = None, setter: Any = None) -> None:
        super().inject(carrier, baggage.set_baggage("tenant", self.tenant) if self.tenant else context)


class Wrapping(Sampler):
    def should_sample(self, *arguments: Any) -> Any:
        return ALWAYS_ON.should_sample(*arguments)

    def get_description(self) -> str:
        return ALWAYS_OFF.get_description()


def test_a_sampler_is_not_recognized_by_its_description() -> None:
    def follows(**delegates: Sampler) -> bool:
        return follows_parent(TracerProvider(ParentBased(Wrapping(), **delegates)).get_tracer("test"))

    assert follows_parent(TracerProvider().get_tracer("test"))
    assert not follows(remote_parent_not_sampled=Wrapping())
    assert not follows(local_parent_not_sampled=Wrapping())


def test_a_custom_propagator_is_never_skipped() -> None:
    def skips(propagator: Any) -> bool:
        tracing = Tracing(TracerProvider(), propagator=propagator, sample_ratio=0).attach(None)
        return contextvars.copy_context().run(tracing.skips_served, b"")

    w3c, bag = TraceContextTextMapPropagator(), W3CBaggagePropagator()
    assert skips(w3c)
    assert skips(CompositePropagator([w3c, bag]))
    assert not skips(type("Subclass", (TraceContextTextMapPropagator,), {})())
    for members in ([], [bag], [w3c, bag, ExtractsOnly()], [w3c, SetsValue()], [w3c, InjectsMore()]):
        assert not skips(CompositePropagator(members))
    assert not skips(CompositePropagator([w3c, InjectsSometimes()]))


REPLACE = "from opentelemetry import propagate as p; p.set_global_textmap(type(p.get_global_textmap())([]))"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "variable", "skips"),
    [
        ("", "", "", b"True"),
        ("import opentelemetry.propagate", "", "", b"True"),
        (REPLACE, "", "", b"False"),
        ("", REPLACE, "", b"False"),
        ("", "", "baggage", b"False"),
    ],
)
def test_only_the_default_global_propagator_is_skipped(
    before: str, after: str, variable: str, skips: bytes
) -> None:
    program = (
        f"import opentelemetry.sdk.trace\n{before}\nfrom rpcfw.telemetry import Tracing\n{after}\n"
        "print(Tracing(sample_ratio=0).attach(None).skips_served(b''))"
    )
    environment = {**os.environ, "OTEL_PROPAGATORS": variable} if variable else None
    assert subprocess.check_output([sys.executable, "-c", program], env=environment).strip() == skips


LATE_PROVIDER = """
import rpcfw
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, sampling
from rpcfw._core.metadata import pack_metadata
from rpcfw.telemetry import Tracing

tracing, unsampled = Tracing().attach(None), pack_metadata({"traceparent": f"00-{7:032x}-{8:016x}-00"})
assert not tracing.skips_served(unsampled)
trace.set_tracer_provider(TracerProvider(sampler=sampling.%s))
print(tracing.skips_served(unsampled))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("sampler", "skips"), [("DEFAULT_ON", b"True"), ("ALWAYS_ON", b"False")])
def test_a_global_provider_that_is_set_later_decides(sampler: str, skips: bytes) -> None:
    assert subprocess.check_output([sys.executable, "-c", LATE_PROVIDER % sampler]).strip() == skips


async def test_a_call_that_a_server_passes_on_keeps_its_trace() -> None:
    class Audit(rpcfw.Observer):
        def end(self, seen: Any, token: Any) -> None: ...

    @rpcfw.service("shop.Parent")
    class Parent:
        async def get(self) -> str:
            return str(rpcfw.current_call().metadata["traceparent"])

    async def forward(call: rpcfw.Call) -> Any:
        return f"{trace.get_current_span().get_span_context().trace_id:032x} {await upstream.handler(call)}"

    tracing = Tracing(TracerProvider(), sample_ratio=0)
    async with (
        rpcfw.serve(Parent(), listen="tcp://127.0.0.1:0") as back,
        rpcfw.connect(back.endpoint, observers=[tracing, Audit()]) as upstream,
        rpcfw.serve(
            Parent(), listen="tcp://127.0.0.1:0", middleware=[lambda _: forward], observers=[tracing]
        ) as front,
        rpcfw.connect(front.endpoint) as client,
    ):
        own, sent = (await client.stub(Parent).get()).split()
    assert own in sent
