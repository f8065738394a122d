"""Every kind of stub resumes a subscription, and `rpcfw check` knows its cursor."""

import dataclasses
from collections.abc import AsyncIterator
from typing import NamedTuple, Protocol

import msgspec
import pydantic
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from typer.testing import CliRunner

import rpcfw
import rpcfw.blocking
from rpcfw._cli.main import app
from rpcfw._core.interface import compare
from rpcfw._core.interface.contract import contract_schema
from rpcfw._protocols.calls import resuming
from rpcfw.generic import generic_stub
from rpcfw.telemetry import Tracing
from rpcfw.testing.memory import in_memory
from tests.codegen.conftest import project
from tests.protocols.calls.conftest import mutual_tls
from tests.support.harness import Harness

__all__ = ["mutual_tls", "project"]


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch):
    monkeypatch.setattr(resuming, "_FIRST_WAIT_S", 0.001)


@dataclasses.dataclass
class Event:
    event_id: int


class Renamed(msgspec.Struct, rename="camel"):
    event_id: int


class Positional(msgspec.Struct, array_like=True, tag=True):
    text: str
    event_id: int


class Row(NamedTuple):
    event_id: int


class Joined(pydantic.BaseModel):
    event_id: int = pydantic.Field(serialization_alias="id")


class Left(pydantic.BaseModel):
    event_id: int
    why: str = ""


class Sparse(msgspec.Struct, omit_defaults=True):
    event_id: int = 1


def lose_or_end(event_id):
    if event_id < 3:
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the broker has gone")


def feed_of(item, make):
    @rpcfw.service("tests.Feed")
    class Feed:
        """Loses the stream after each of its first two items."""

        @rpcfw.resumable(after="event_id")
        async def follow(self, after: int | None = None, *, topic: str) -> AsyncIterator[item]:
            after = rpcfw.start_after(0) if after is None else after
            yield make(after + 1)
            lose_or_end(after + 1)

    return Feed


Feed = feed_of(Event, Event)
EVENTS = [Event(1), Event(2), Event(3)]


def test_a_blocking_stub_resumes():
    with rpcfw.blocking.serve(Feed()) as server, rpcfw.blocking.connect(server.endpoint) as client:
        assert [*client.stub(Feed).follow(topic="a")] == EVENTS


def test_generated_stubs_resume(project):
    project.contract(
        """
        @rpcfw.service("tests.Orders")
        class Orders:
            @rpcfw.resumable(after="id")
            async def follow(self, after: int = 0) -> AsyncIterator[Order]:
                yield Order(after + 1)
                if not after:
                    raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the broker has gone")
        """
    )
    project.write("contract", "stubs")
    stubs, contract = project.load("stubs.contract"), project.loaded("contract")

    async def read():
        return [order.id async for order in stubs.OrdersStub(client.client).follow()]

    with rpcfw.blocking.serve(contract.Orders()) as server, rpcfw.blocking.connect(server.endpoint) as client:
        assert [order.id for order in stubs.OrdersBlockingStub(client).follow()] == client.run(read) == [1, 2]


async def test_an_injected_stub_resumes():
    @rpcfw.service("tests.Counter")
    class Counter:
        def __init__(self, feed: Feed):
            self.feed = feed

        async def count(self) -> int:
            return len([event async for event in self.feed.follow(topic="a")])

    async with in_memory(Counter, Feed) as served:
        assert await served.stub(Counter).count() == 3


async def test_each_attempt_over_tls_has_a_span_in_the_callers_trace(mutual_tls):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    harness = Harness("tls", tls=mutual_tls)
    stub = harness.connect(await harness.serve(Feed()), observers=[Tracing(provider)]).stub(Feed)
    with provider.get_tracer("tests").start_as_current_span("page") as page:
        seen = [await anext(events := stub.follow(topic="a"))]
    assert seen + [event async for event in events] == EVENTS
    await harness.close()
    calls = [span for span in exporter.get_finished_spans() if span.parent == page.get_span_context()]
    assert len(calls) == 3


async def test_a_stub_resumes_on_a_server_that_only_has_the_parameter():
    @rpcfw.service("tests.Feed")
    class Older:
        async def follow(
            self, after: int | None = None, topic: str = "", limit: int = 0
        ) -> AsyncIterator[Event]:
            yield Event(after + 1)
            lose_or_end(after + 1)

    async with rpcfw.serve(Older()) as server, rpcfw.connect(server.endpoint) as client:
        assert [event async for event in client.stub(Feed).follow(0, topic="a")] == EVENTS


@pytest.mark.parametrize(
    ("item", "make", "last"),
    [
        (Event, Event, {"event_id": 3}),
        (Renamed, Renamed, {"eventId": 3}),
        (Positional, lambda number: Positional("a", number), ["Positional", "a", 3]),
        (Row, Row, [3]),
        (Joined | Left, lambda number: (Joined if number % 2 else Left)(event_id=number), {"event_id": 3}),
    ],
    ids=["dataclass", "renamed", "positional", "tuple", "untagged union"],
)
async def test_a_generic_stub_resumes(item, make, last):
    async with rpcfw.serve(feed_of(item, make)()) as server, rpcfw.connect(server.endpoint) as client:
        events = (await generic_stub(client, "tests.Feed")).stream("follow", topic="a")
        await rpcfw.wait_started(events)
        assert [event async for event in events][2:] == [last]


async def test_a_generic_stub_does_not_resume_without_a_cursor():
    @rpcfw.service("tests.Feed")
    class FromNow:
        @rpcfw.resumable(after="event_id")
        async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
            lose_or_end(next(attempts))
            yield Event(9)

    attempts = iter([0, 3])
    async with rpcfw.serve(FromNow()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="start_after"):
            await anext((await generic_stub(client, "tests.Feed")).stream("follow"))


@pytest.mark.parametrize(("item", "make"), [(Sparse, Sparse), (Renamed | Row, Renamed)])
async def test_a_generic_stub_fails_if_it_cannot_find_the_cursor_of_an_item(item, make):
    async with rpcfw.serve(feed_of(item, make)()) as server, rpcfw.connect(server.endpoint) as client:
        await anext(events := (await generic_stub(client, "tests.Feed")).stream("follow", topic="a"))
        with pytest.raises(rpcfw.RpcError, match="the broker has gone"):
            await anext(events)


def test_rpcfw_call_resumes():
    with rpcfw.blocking.serve(Feed()) as server:
        environment = {"RPCFW_ENDPOINT": str(server.endpoint)}
        done = CliRunner().invoke(app, ["call", "tests.Feed/follow", "topic=a"], env=environment)
    assert (done.exit_code, msgspec.json.Decoder(Event).decode_lines(done.stdout)) == (0, EVENTS)


class Numbered(msgspec.Struct):
    id: int
    time: int


class SameOnTheWire(msgspec.Struct):
    number: int = msgspec.field(name="id")
    time: int


def schema_with(item=Numbered, **cursor):
    declare = rpcfw.resumable(**cursor) if cursor else rpcfw.method(subscription=True)

    @rpcfw.service("tests.Feed")
    class Versioned(Protocol):
        @declare
        def follow(self, after: int = 0, since: int = 0) -> AsyncIterator[item]: ...

    return contract_schema(rpcfw.spec_of(Versioned))


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        ({}, {"after": "id"}, [("cursor added", False)]),
        ({"after": "id"}, {"after": "id"}, []),
        ({"after": "id"}, {"after": "number", "item": SameOnTheWire}, []),
        ({"after": "id"}, {"after": "time"}, [("cursor changed", True)]),
        ({"after": "id"}, {"since": "id"}, [("cursor changed", True)]),
        ({"after": "id"}, {}, [("cursor removed", True)]),
    ],
)
def test_only_adding_a_cursor_is_safe(old, new, changes):
    found = compare(schema_with(**old), schema_with(**new))
    assert [(change.kind, change.breaking) for change in found if "cursor" in change.kind] == changes
