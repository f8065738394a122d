"""Large messages count against the budget for as long as they are held, on either side, and no longer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any, Protocol, cast

import msgpack
import pytest
import pytest_asyncio

import rpcfw
from rpcfw import Code, ConnectionLimits, ConnectionOptions, RpcError, Server
from rpcfw._protocols.native.wire import large
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    CREDIT,
    END,
    GOAWAY,
    HEADER,
    HELLO,
    ITEMS,
    MAGIC,
    REQUEST,
    RESET,
    frame,
)
from tests.resident_memory import resident_bytes
from tests.support.harness import EventLog, Harness, limits, until
from tests.support.raw_peer import RawPeer, header

MB = 1_000_000
CANCEL = int(Code.CANCELLED)
ITEM_BYTES = 200_000
"""Fits one frame, so that the budget is not asked while it arrives, only once it is here."""


@rpcfw.service("tests.Contract")
class Warehouse:
    """Gives what is large, and takes it, or leaves it lying until the gate opens."""

    def __init__(self) -> None:
        self.event_log = EventLog()
        self.gate = asyncio.Event()

    async def nothing(self) -> None:
        pass

    async def give(self, size: int) -> bytes:
        return bytes(size)

    async def give_all(self, sizes: list[int]) -> AsyncIterator[bytes]:
        for size in sizes:
            yield bytes(size)
            await asyncio.sleep(0)  # so that each is sent separately

    async def take_later(self, items: AsyncIterator[bytes]) -> int:
        await self._wait()
        return sum([len(item) async for item in items])

    async def take_one(self, items: AsyncIterator[bytes]) -> int:
        size = len(await anext(items))
        await self._wait()
        return size

    async def take_none(self, items: AsyncIterator[bytes]) -> int:
        await self._wait()
        return 0

    async def _wait(self) -> None:
        self.event_log.note("waiting")
        try:
            await self.gate.wait()
        finally:
            self.event_log.note("ended")


class BudgetHarness:
    """A server with a small memory budget, raw peers, and a client whose calls must keep working."""

    def __init__(self, harness: Harness, server: Server, service: Warehouse) -> None:
        self.server = server
        self.service = service
        self.stub = harness.connect(server).stub(Warehouse)
        self.peers: list[RawPeer] = []

    async def peer(self) -> RawPeer:
        self.peers.append(await RawPeer.connect(self.server))
        return self.peers[-1]

    async def is_free(self) -> bool:
        """Return whether one reply can use the whole budget. Small calls succeed regardless."""
        await self.stub.nothing()
        size = self.server.limits.max_memory_bytes - 10
        try:
            return len(await self.stub.give(size)) == size
        except RpcError as error:
            if error.code is not Code.RESOURCE_EXHAUSTED:
                raise
            return False


class Open(Protocol):
    async def __call__(
        self, max_memory_bytes: int, connection: ConnectionLimits | None = None
    ) -> BudgetHarness: ...


@pytest_asyncio.fixture
async def opened(tcp_harness: Harness) -> AsyncIterator[Open]:
    """Opens yards of so much memory."""
    yards: list[BudgetHarness] = []

    async def open_yard(max_memory_bytes: int, connection: ConnectionLimits | None = None) -> BudgetHarness:
        service = Warehouse()
        allowed = limits(max_memory_bytes=max_memory_bytes, connection=connection or ConnectionLimits())
        server = await tcp_harness.serve(service, limits=allowed)
        yards.append(BudgetHarness(tcp_harness, server, service))
        return yards[-1]

    yield open_yard
    for setup in yards:
        for peer in setup.peers:
            await peer.close()


async def outcomes(peer: RawPeer, streams: Iterable[int]) -> tuple[list[Any], list[RpcError]]:
    """Return the results of the successful calls and the errors of the failed ones."""
    given, errors = [], []
    for stream in streams:
        try:
            given.append(await peer.reply(stream))
        except RpcError as error:
            errors.append(error)
    return given, errors


def items_frame(stream: int, *items: Any, flags: int = 0, count: int | None = None) -> bytes:
    return frame(ITEMS, flags, 0, stream, len(items) if count is None else count, msgpack.packb(items))


# ---------------------------------------------------------------------------------------------- large replies

BUDGET = 12 * MB
ASKED = 40


async def unread_replies(setup: BudgetHarness) -> RawPeer:
    """A peer that has asked for much more than the budget, and reads nothing of it."""
    peer = await setup.peer()
    peer.write(b"".join(peer.request("give", {"size": MB}) for _ in range(ASKED)))
    await until(lambda: setup.server.running)
    for _ in range(3):
        await setup.stub.nothing()
    return peer


async def test_unread_large_replies_are_rejected_beyond_the_budget(opened: Open) -> None:
    setup = await opened(BUDGET)
    peer = await unread_replies(setup)
    assert not await setup.is_free()
    given, errors = await outcomes(peer, range(1, ASKED + 1))
    assert BUDGET // MB - 1 <= len(given) < ASKED / 2
    assert all(len(blob) == MB for blob in given)
    assert {(error.code, error.executed) for error in errors} == {(Code.RESOURCE_EXHAUSTED, True)}
    assert "of 12,000,000 bytes in use); try again later" in errors[0].message


@pytest.mark.parametrize("ending", ["read", "closed"])
async def test_the_memory_of_large_replies_is_free_once_they_are_sent_or_cancelled(
    opened: Open, ending: str
) -> None:
    setup = await opened(BUDGET)
    peer = await unread_replies(setup)
    assert not await setup.is_free()
    if ending == "read":
        await outcomes(peer, range(1, ASKED + 1))
    else:
        await peer.close()
        await until(lambda: setup.server.running == 0)
    assert await setup.is_free()


async def test_a_request_and_its_reply_do_not_count_at_the_same_time(tcp_harness: Harness) -> None:
    @rpcfw.service("tests.Echo")
    class Echo:
        async def double(self, data: bytes) -> bytes:
            return data + data

    server = await tcp_harness.serve(Echo(), limits=limits(max_memory_bytes=5 * MB))
    stub = tcp_harness.connect(server).stub(Echo)
    assert len(await stub.double(bytes(2 * MB))) == 4 * MB
    with pytest.raises(RpcError, match="0 of 5,000,000 bytes in use") as caught:
        await stub.double(bytes(3 * MB))
    assert (caught.value.code, caught.value.executed) == (Code.RESOURCE_EXHAUSTED, True)


async def test_a_message_for_which_the_system_has_no_memory_fails_its_call_alone(
    tcp_harness: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def allocate(size: int) -> bytes:
        if size > 4 * MB:
            raise MemoryError
        return bytes(size)

    monkeypatch.setattr(large, "_allocators", lambda: (allocate, allocate))

    @rpcfw.service("tests.Echo")
    class Echo:
        async def size(self, data: bytes) -> int:
            return len(data)

        async def give(self, size: int) -> bytes:
            return bytes(size)

    server = await tcp_harness.serve(Echo())
    stub = tcp_harness.connect(server, middleware=[]).stub(Echo)
    with pytest.raises(RpcError, match="failed to allocate memory for the message") as caught:
        await stub.size(bytes(8 * MB))
    assert (caught.value.code, caught.value.executed) == (Code.RESOURCE_EXHAUSTED, False)
    assert "rejected a call from" in caplog.text
    with pytest.raises(RpcError, match="the client host is out of memory") as caught:
        await stub.give(8 * MB)
    assert caught.value.code is Code.RESOURCE_EXHAUSTED
    assert await stub.size(bytes(MB)) == MB
    assert server.connections == 1


# ---------------------------------------------------------------------------------------------- items received


async def unread_items(setup: BudgetHarness, method: str, calls: int, *items: Any, flags: int = 0) -> RawPeer:
    """A peer that has opened so many streams and sent the same items on each."""
    peer = await setup.peer()
    for _ in range(calls):
        peer.write(peer.request(method, {}, flags=0))
        peer.write(items_frame(peer.last_stream, *items, flags=flags))
    await setup.service.event_log.until("waiting", calls)
    peer.write(peer.request("nothing", {}))
    assert await peer.reply(peer.last_stream) is None  # so all before it has arrived
    return peer


async def test_items_that_no_handler_takes_are_rejected_beyond_the_budget(opened: Open) -> None:
    setup = await opened(MB)
    peer = await unread_items(setup, "take_later", 20, bytes(ITEM_BYTES), flags=END)
    assert not await setup.is_free()
    setup.service.gate.set()
    given, errors = await outcomes(peer, range(1, 21))
    assert given == [ITEM_BYTES] * 4
    assert {error.code for error in errors} == {Code.RESOURCE_EXHAUSTED}
    hold = (
        "not enough memory for a stream item (800,024 of 1,000,000 bytes in use); increase max_memory_bytes"
    )
    assert hold in errors[0].message
    assert await setup.is_free()


async def test_items_for_which_the_reader_had_no_memory_leave_no_trace(opened: Open) -> None:
    setup = await opened(MB // 10)
    peer = await setup.peer()
    peer.write(peer.request("take_later", {}, flags=0))
    data = msgpack.packb([bytes(ITEM_BYTES)])
    for _ in range(2):  # the second comes to a stream that has failed already
        peer.write(
            frame(CHUNK, 0, 0, 1, len(data), data[:150_000]) + frame(ITEMS, 0, 0, 1, 1, data[150_000:])
        )
    peer.write(peer.request("nothing", {}))
    assert await peer.reply(2) is None
    setup.service.gate.set()
    with pytest.raises(RpcError, match="not enough memory for a stream item"):
        await peer.reply(1)


async def test_credit_comes_back_when_a_handler_takes_items_and_not_before(opened: Open) -> None:
    setup = await opened(MB)
    peer = await unread_items(setup, "take_later", 1, bytes(ITEM_BYTES))
    assert not [found for found in peer.frames if found[0] == CREDIT]
    setup.service.gate.set()
    *_, credit, _ = await peer.until(lambda f: f[0] == CREDIT)
    assert credit == ITEM_BYTES + 64 + 6
    peer.write(items_frame(1, b"", flags=END))
    assert await peer.reply(1) == ITEM_BYTES


async def test_the_memory_of_items_is_free_when_the_handler_has_taken_them(opened: Open) -> None:
    setup = await opened(MB)
    peer = await unread_items(setup, "take_one", 1, bytes(ITEM_BYTES))
    assert setup.server.running == 1
    assert await setup.is_free()
    setup.service.gate.set()
    assert await peer.reply(1) == ITEM_BYTES


@pytest.mark.parametrize("ending", ["handler_ends", "reset", "closed"])
async def test_the_memory_of_items_never_taken_is_free_when_their_call_is_over(
    opened: Open, ending: str
) -> None:
    setup = await opened(MB)
    peer = await unread_items(setup, "take_none", 3, bytes(ITEM_BYTES))
    assert not await setup.is_free()
    if ending == "handler_ends":
        setup.service.gate.set()
    elif ending == "reset":
        peer.write(b"".join(frame(RESET, 0, 0, stream, CANCEL) for stream in (1, 2, 3)))
    else:
        await peer.close()
    await setup.service.event_log.until("ended", 3)
    await until(lambda: setup.server.running == 0)
    assert await setup.is_free()


async def test_large_items_that_do_not_fit_their_type_release_their_memory(opened: Open) -> None:
    setup = await opened(MB)
    peer = await unread_items(setup, "take_later", 3, "text" * 50_000)
    setup.service.gate.set()
    _, errors = await outcomes(peer, range(1, 4))
    assert [error.code for error in errors] == [Code.INVALID_ARGUMENT] * 3
    assert "an item does not fit" in errors[0].message
    assert await setup.is_free()


async def test_a_large_batch_that_lies_about_its_count_releases_its_memory(opened: Open) -> None:
    setup = await opened(MB)
    for _ in range(6):
        peer = await setup.peer()
        peer.write(peer.request("take_later", {}, flags=0))
        peer.write(items_frame(1, bytes(ITEM_BYTES), b"", count=1))
        _, reason = await peer.goaway()
        assert "expected 1 items in the batch, got 2" in reason
        await until(lambda: setup.server.running == 0)
    assert await setup.is_free()


async def test_a_client_rejects_items_it_does_not_take_beyond_its_budget(tcp_harness: Harness) -> None:
    server = await tcp_harness.serve(Warehouse())
    client = tcp_harness.connect(server, options=ConnectionOptions(max_memory_bytes=500_000))
    stub = client.stub(Warehouse)
    streams = []
    for _ in range(3):
        streams.append(stub.give_all([1, ITEM_BYTES]))
        assert len(await anext(streams[-1])) == 1
        for _ in range(3):
            await stub.nothing()  # the large item arrives during this call
    with pytest.raises(RpcError, match=r"not enough memory for a stream item \(400,012 of") as caught:
        await anext(streams[2])
    assert caught.value.code is Code.RESOURCE_EXHAUSTED
    assert len(await anext(streams[1])) == ITEM_BYTES
    assert len(await stub.give(299_000)) == 299_000
    await cast(Any, streams[0]).aclose()  # never taken
    assert len(await stub.give(499_000)) == 499_000
    assert [item async for item in streams[1]] == []


# ---------------------------------------------------------------------------------------------- announced, not sent


@pytest.mark.parametrize("kind", [CHUNK, REQUEST])
async def test_a_message_that_is_announced_and_never_sent_costs_next_to_nothing(
    opened: Open, kind: int
) -> None:
    size = 100 * MB
    setup = await opened(10 * MB, ConnectionLimits(max_message_bytes=size, max_frame_bytes=size))
    peers = [await setup.peer() for _ in range(5)]
    before = resident_bytes()
    for peer in peers:
        if kind == CHUNK:
            peer.write(frame(CHUNK, 0, 0, 1, size, bytes(10)))
        else:
            peer.write(header(size, REQUEST, method=1, stream=1) + bytes(10))
    await setup.stub.nothing()
    await setup.stub.nothing()
    assert resident_bytes() - before < size / 10
    assert len(await setup.stub.give(10 * MB - 100)) == 10 * MB - 100


async def test_an_oversized_client_hello_is_rejected_without_allocating_memory(opened: Open) -> None:
    setup = await opened(MB)
    reader, writer = await asyncio.open_connection(setup.server.endpoint.host, setup.server.endpoint.port)
    writer.write(header(4097, HELLO, extra=MAGIC))
    said = await reader.read()
    writer.close()
    _, kind, _, _, _, code = HEADER.unpack_from(said)
    assert (kind, code) == (GOAWAY, Code.INVALID_ARGUMENT)
    assert b"the handshake is 4,097 bytes, which exceeds the limit of 4,096" in said


@pytest.mark.slow
async def test_a_server_hello_may_be_larger_than_a_client_hello(tcp_harness: Harness) -> None:
    async def nothing(self: Any) -> None:
        pass

    methods = {f"method_with_a_long_name_{number:04}": nothing for number in range(500)}
    many = rpcfw.service("tests.Many")(type("Many", (), methods))
    stub: Any = tcp_harness.connect(await tcp_harness.serve(many())).stub(many)
    assert await stub.method_with_a_long_name_0499() is None
