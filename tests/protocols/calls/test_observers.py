"""The events that client and server observers receive. A failing observer breaks no call."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import weakref
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol, cast

import pytest
from opentelemetry.sdk.trace import TracerProvider

import rpcfw
from rpcfw import Code, ObservedCall, Observer, RefusedRequest, RpcError, Side
from rpcfw._core.observers.observer import CallCounter
from rpcfw.middleware import Hedge, Retry
from rpcfw.telemetry import PrometheusMetrics, Tracing
from tests.platforms import WINDOWS
from tests.support.harness import Harness, limits, until
from tests.support.virtual_time import virtual_time

span: contextvars.ContextVar[str] = contextvars.ContextVar("span", default="")


class OutOfStock(rpcfw.ServiceError):
    sku: str


@rpcfw.service("shop.Orders")
class Orders(Protocol):
    @rpcfw.idempotent
    async def get(self, number: int) -> str: ...

    @rpcfw.method(raises=[OutOfStock])
    async def buy(self, sku: str) -> int: ...

    def watch(self, count: int) -> AsyncIterator[str]: ...

    async def add(self, numbers: AsyncIterator[int]) -> int: ...

    async def bad(self) -> int: ...

    async def wait(self) -> None: ...

    @rpcfw.method(oneway=True)
    async def tell(self, text: str) -> None: ...


class Shop:
    """As the interface says."""

    def __init__(self) -> None:
        self.spans: list[str] = []
        self.waiting = asyncio.Event()
        self.slow = 0

    async def get(self, number: int) -> str:
        self.spans.append(span.get())
        if self.slow:
            self.slow -= 1
            await asyncio.Event().wait()
        return f"order {number}"

    async def buy(self, sku: str) -> int:
        raise OutOfStock(sku)

    async def watch(self, count: int) -> AsyncIterator[str]:
        for number in range(count):
            yield f"event {number}"

    async def add(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def bad(self) -> Any:
        return "no number"

    async def wait(self) -> None:
        self.waiting.set()
        await asyncio.Event().wait()

    async def tell(self, text: str) -> None:
        pass


class Shopkeeper(Shop, Orders):  # type: ignore[misc]  # written above
    """It, as an implementation."""


class EventLog(Observer):
    """Notes what it is told."""

    def __init__(self) -> None:
        self.begun: list[ObservedCall] = []
        self.ended: list[ObservedCall] = []
        self.refused: list[RefusedRequest] = []
        self.items: list[bool] = []
        self.parents: list[tuple[Side, str]] = []

    def begin(self, seen: ObservedCall) -> Any:
        self.begun.append(seen)
        self.parents.append((seen.side, span.get()))
        name = f"{seen.side.value} {len(self.begun)}"
        if seen.side is not Side.SERVER:
            seen.send_metadata({"span": name})
        return span.set(name)

    def item(self, seen: ObservedCall, token: Any, *, sent: bool) -> None:
        self.items.append(sent)

    def end(self, seen: ObservedCall, token: Any) -> None:
        span.reset(token)  # raises in any other context than that of `begin`
        self.ended.append(seen)

    def refuse(self, refused: RefusedRequest) -> None:
        self.refused.append(refused)


def unsampled() -> Observer:
    return Tracing(sample_ratio=0.0)


def traced() -> Observer:
    return Tracing(TracerProvider())


async def test_a_call_is_seen_from_both_sides_with_its_bytes_and_addresses(tcp_harness: Harness) -> None:
    near, far, shop = EventLog(), EventLog(), Shopkeeper()
    server = await tcp_harness.serve(shop, observers=[far])
    stub = tcp_harness.connect(server, observers=[near]).stub(Orders)
    assert await stub.get(7) == "order 7"
    assert shop.spans == ["server 1"]
    assert span.get() == ""
    attempt, whole = near.ended
    (served,) = far.ended
    assert [attempt.side, whole.side, served.side] == [Side.ATTEMPT, Side.CLIENT, Side.SERVER]
    assert (attempt.number, whole.number) == (1, 0)
    assert attempt.peer == whole.peer == server.endpoint.address
    assert served.peer.startswith("127.0.0.1:")
    assert served.call.metadata["span"] == "attempt 2"  # the last word is the attempt's
    assert near.parents == [(Side.CLIENT, ""), (Side.ATTEMPT, "client 1")]
    for seen in (attempt, whole, served):
        assert (seen.request_bytes, seen.reply_bytes) == (9, 8)
        assert seen.code is None
        assert seen.duration_s > 0 or (WINDOWS and seen.duration_s == 0)  # its clock ticks every 16 ms


async def test_streams_are_seen_item_by_item_until_their_end(tcp_harness: Harness) -> None:
    near, far = EventLog(), EventLog()
    server = await tcp_harness.serve(Shopkeeper(), observers=[far])
    stub = tcp_harness.connect(server, observers=[near]).stub(Orders)
    assert [event async for event in stub.watch(3)] == ["event 0", "event 1", "event 2"]
    assert far.items == [True] * 3
    assert near.items == [False] * 6  # of the attempt and of the whole call
    near.items.clear()
    far.items.clear()

    async def numbers() -> AsyncIterator[int]:
        yield 1
        yield 2

    assert await stub.add(numbers()) == 3
    assert far.items == [False] * 2
    assert near.items == [True] * 4
    assert [(seen.items_sent, seen.items_received) for seen in far.ended] == [(3, 0), (0, 2)]
    assert [(seen.items_sent, seen.items_received) for seen in near.ended] == [(0, 3)] * 2 + [(2, 0)] * 2
    for mine, theirs in zip(near.ended[::2], far.ended, strict=True):
        assert (mine.request_bytes, mine.reply_bytes) == (theirs.request_bytes, theirs.reply_bytes)
        assert mine.request_bytes > 0
        assert mine.reply_bytes > 0

    events = cast(Any, stub.watch(3))
    assert await anext(events) == "event 0"
    await events.aclose()
    assert [seen.code for seen in near.ended[4:]] == [Code.CANCELLED] * 2


@virtual_time
async def test_failures_say_how_a_call_ended() -> None:
    tcp_harness, near, far = Harness("mem"), EventLog(), EventLog()
    shop = Shopkeeper()
    server = await tcp_harness.serve(shop, observers=[far])
    stub = tcp_harness.connect(server, observers=[near]).stub(Orders)
    with pytest.raises(OutOfStock):
        await stub.buy("tea")
    with pytest.raises(RpcError, match="does not match the declared type"):
        await stub.bad()
    with pytest.raises(RpcError, match="deadline"):
        await rpcfw.with_options(stub, timeout_s=0.01).wait()
    leaving = asyncio.create_task(stub.wait())
    shop.waiting.clear()
    await shop.waiting.wait()
    leaving.cancel()
    await until(lambda: len(far.ended) == 4)
    codes = [Code.UNKNOWN, Code.INTERNAL, Code.DEADLINE_EXCEEDED, Code.CANCELLED]
    assert [seen.code for seen in near.ended[1::2]] == codes
    # the client may give up before the server has noticed the deadline itself
    assert far.ended[2].code in (Code.DEADLINE_EXCEEDED, Code.CANCELLED)
    assert [seen.code for seen in far.ended if seen is not far.ended[2]] == [*codes[:2], codes[3]]
    assert isinstance(far.ended[0].error, OutOfStock)
    assert isinstance(near.ended[0].error, OutOfStock)
    assert not any(seen.refused for seen in far.ended)
    await tcp_harness.close()


async def test_requests_rejected_before_dispatch_are_reported(tcp_harness: Harness) -> None:
    @rpcfw.service("shop.Orders")
    class Older(Protocol):
        async def get(self, number: str) -> str: ...

        async def gone(self) -> None: ...

    far = EventLog()
    server = await tcp_harness.serve(Shopkeeper(), observers=[far], limits=limits(max_running=1))
    client = tcp_harness.connect(server, middleware=[])
    connection: Any = client.stub(Orders)
    assert await connection.get(1) == "order 1"
    far.refused.clear()
    waiting = asyncio.create_task(client.stub(Orders).wait())
    await until(lambda: server.running)
    with pytest.raises(RpcError, match=r"the server has reached its limit of \d+ concurrent calls"):
        await connection.get(1)
    waiting.cancel()
    await until(lambda: not server.running)
    (busy,) = far.refused
    assert (busy.path, busy.code, busy.known) == ("shop.Orders/get", Code.RESOURCE_EXHAUSTED, True)
    assert busy.peer.startswith("127.0.0.1:")


async def test_a_middleware_rejection_is_observed_as_a_rejection(tcp_harness: Harness) -> None:
    def closed(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def refuse(call: rpcfw.Call) -> Any:
            raise RpcError(Code.UNAUTHENTICATED, "no token", executed=False)

        return refuse

    far, near = EventLog(), EventLog()
    server = await tcp_harness.serve(Shopkeeper(), observers=[far], middleware=[closed])
    with pytest.raises(RpcError, match="no token"):
        await tcp_harness.connect(server, observers=[near]).stub(Orders).get(1)
    for seen in (far.ended[0], near.ended[0], near.ended[1]):
        assert (seen.code, seen.refused) == (Code.UNAUTHENTICATED, True)


async def test_attempts_of_retries_and_hedges_belong_to_their_call(tcp_harness: Harness) -> None:
    near, shop = EventLog(), Shopkeeper()
    server = await tcp_harness.serve(shop)
    shop.slow = 1
    client = tcp_harness.connect(server, observers=[near], middleware=[Retry(), Hedge(0.005)])
    other = asyncio.create_task(client.stub(Orders).wait())  # whose context a shared timer may have
    assert await client.stub(Orders).get(7) == "order 7"
    other.cancel()
    await until(lambda: len(near.ended) == len(near.begun) == 5)
    whole = next(seen for seen in near.begun if seen.side is Side.CLIENT and seen.call.method.name == "get")
    name = f"client {near.begun.index(whole) + 1}"
    mine = [
        (seen.number, parent)
        for seen, (_, parent) in zip(near.begun, near.parents, strict=True)
        if seen.side is Side.ATTEMPT and seen.call.method.name == "get"
    ]
    assert mine == [(1, name), (2, name)]


async def test_an_observer_that_fails_is_logged_and_the_call_continues(
    tcp_harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(Observer):
        def begin(self, seen: ObservedCall) -> Any:
            raise KeyError("begin")

        def item(self, seen: ObservedCall, token: Any, *, sent: bool) -> None:
            raise KeyError("item")

    class Breaks(Broken):
        def begin(self, seen: ObservedCall) -> Any:
            return None

        def end(self, seen: ObservedCall, token: Any) -> None:
            raise KeyError("end")

    near, far = EventLog(), EventLog()
    server = await tcp_harness.serve(Shopkeeper(), observers=[Broken(), Breaks(), far])
    stub = tcp_harness.connect(server, observers=[Broken(), Breaks(), near]).stub(Orders)
    assert await stub.get(7) == "order 7"
    assert [event async for event in stub.watch(2)] == ["event 0", "event 1"]
    assert len(far.ended) == 2
    assert len(near.ended) == 4
    assert "the observer" in caplog.text
    assert len(caplog.records) == 6  # each observer of each side once a minute


async def test_a_counter_that_fails_is_logged_and_the_call_continues(
    tcp_harness: Harness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rpcfw._core.observers.observer.QUICK_S", -1.0)  # report even the fastest calls

    class Broken(CallCounter):
        def succeeded(self, took_s: float) -> None:
            raise KeyError("succeeded")

        def failed(self, took_s: float, code: Code, error: BaseException, *, refused: bool) -> None:
            raise KeyError("failed")

    class Gives(Observer):
        def counter(self, method: rpcfw.MethodSpec) -> CallCounter:
            return Broken()

    class GivesNone(Observer):
        def counter(self, method: rpcfw.MethodSpec) -> CallCounter:
            raise KeyError("counter")

    for observer in (Gives, GivesNone):
        server = await tcp_harness.serve(Shopkeeper(), observers=[observer()])
        stub = tcp_harness.connect(server, observers=[observer()]).stub(Orders)
        for _ in range(2):
            assert await stub.get(7) == "order 7"
            with pytest.raises(OutOfStock):
                await stub.buy("tea")
        assert server.running == 0
    assert caplog.text.count("the observer") == 4  # each observer of each side once a minute


async def test_an_observer_that_counts_some_methods_is_notified_of_each_other_call(
    tcp_harness: Harness,
) -> None:
    class Choosy(EventLog):
        def counter(self, method: rpcfw.MethodSpec) -> CallCounter | None:
            return None

    near, far = Choosy(), Choosy()
    server = await tcp_harness.serve(Shopkeeper(), observers=[far])
    assert await tcp_harness.connect(server, observers=[near]).stub(Orders).get(7) == "order 7"
    assert [seen.call.method.name for seen in far.ended] == ["get"]
    assert near.ended


@pytest.mark.parametrize(
    "observers", [[Observer], [PrometheusMetrics], [traced], [traced, PrometheusMetrics], [unsampled]]
)
@pytest.mark.usefixtures("small_heap")
async def test_the_errors_of_observed_calls_are_freed_at_once(
    tcp_harness: Harness, observers: list[Callable[[], Observer]]
) -> None:
    raised: list[weakref.ref[Exception]] = []

    def noted(error: Exception) -> Exception:
        raised.append(weakref.ref(error))
        return error

    class Broken(Shopkeeper):
        async def buy(self, sku: str) -> int:
            raise noted(OutOfStock(sku))

        async def watch(self, count: int) -> AsyncIterator[str]:
            yield "event 0"
            raise noted(RpcError(Code.ABORTED, "why"))

    server = await tcp_harness.serve(Broken(), observers=[make() for make in observers])
    stub = tcp_harness.connect(server, observers=[make() for make in observers]).stub(Orders)

    async def fail() -> None:
        try:
            await stub.buy("tea")
        except OutOfStock as error:
            raised.append(weakref.ref(error))
        try:
            async for _ in stub.watch(1):
                pass
        except RpcError as error:
            raised.append(weakref.ref(error))

    await fail()
    gc.collect()
    gc.disable()
    try:
        raised.clear()
        await fail()
        for _ in range(10):
            await asyncio.sleep(0)
        assert [error() for error in raised] == [None] * 4
    finally:
        gc.enable()


async def test_objects_that_are_not_observers_are_rejected() -> None:
    with pytest.raises(
        TypeError, match=r"observers\[0\]=<class EventLog> is a class, not an instance; use EventLog\(\)"
    ):
        rpcfw.serve(Shopkeeper(), observers=[EventLog])  # type: ignore[list-item]  # the mistake
    with pytest.raises(TypeError, match=r"observers=.* is not a list"):
        rpcfw.connect("tcp://127.0.0.1:1", observers=EventLog())  # type: ignore[arg-type]  # the mistake


async def test_calls_over_datagrams_are_seen() -> None:
    near, far = EventLog(), EventLog()
    async with (
        rpcfw.serve(Shopkeeper(), listen="udp://127.0.0.1:0", observers=[far]) as server,
        rpcfw.connect(server.endpoint, observers=[near]) as client,
    ):
        await client.stub(Orders).tell("hello")
        await until(lambda: far.ended)
        (served,) = far.ended
        assert served.call.metadata["span"] == "attempt 2"
        assert near.ended[0].request_bytes == served.request_bytes > 0

        @rpcfw.service("shop.Orders")
        class Newer(Protocol):
            @rpcfw.method(oneway=True)
            async def shout(self, text: str) -> None: ...

        await client.stub(Newer).shout("hello")
        await until(lambda: far.refused)
        assert (far.refused[0].path, far.refused[0].known) == ("shop.Orders/shout", False)
