"""Large replies to a slow reader count against the memory budget and do not block other calls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Protocol

import msgpack
import pytest_asyncio

import rpcfw
from rpcfw import Code, ConnectionLimits, RpcError, Server
from rpcfw._protocols.native.wire.frames import END, REPLY, REQUEST, RESET, frame, ticks_of
from tests.support.harness import EventLog, Harness, limits, until
from tests.support.raw_peer import RawPeer

MB = 1_000_000
BUDGET = 40 * MB
ASKED = 80
MOST = 15 * MB
"""Nearly as large as a message may be."""


@rpcfw.service("tests.Contract")
class LargeResults:
    """Returns large results."""

    def __init__(self) -> None:
        self.event_log = EventLog()

    async def nothing(self) -> None:
        self.event_log.note("nothing")

    async def give(self, size: int) -> bytes:
        self.event_log.note("given")
        return bytes(size)


class SlowReader:
    """A peer that asks for much more than the budget of its server, and reads nothing of it until it is told to."""

    def __init__(self, harness: Harness, server: Server, service: LargeResults, peer: RawPeer) -> None:
        self.service = service
        self.server = server
        self.peer = peer
        self._stub = harness.connect(server).stub(LargeResults)

    async def ask(self, size: int, calls: int) -> None:
        """Ask, and wait until the server has given."""
        self.peer.write(b"".join(self.peer.request("give", {"size": size}) for _ in range(calls)))
        await self.service.event_log.until("given", calls)
        for _ in range(5):
            await self._stub.nothing()

    async def memory_is_free(self) -> bool:
        """Return whether the budget has room for another caller's largest reply."""
        try:
            return len(await self._stub.give(MOST)) == MOST
        except RpcError as error:
            if error.code is not Code.RESOURCE_EXHAUSTED:
                raise
            return False


class Open(Protocol):
    async def __call__(self, settings: ConnectionLimits | None = None) -> SlowReader: ...


@pytest_asyncio.fixture
async def opened(tcp_harness: Harness) -> AsyncIterator[Open]:
    """Makes askers, each with a server of its own."""
    peers: list[RawPeer] = []

    async def open_asker(settings: ConnectionLimits | None = None) -> SlowReader:
        service = LargeResults()
        server = await tcp_harness.serve(service, limits=limits(max_memory_bytes=BUDGET))
        peers.append(await RawPeer.connect(server, settings))
        return SlowReader(tcp_harness, server, service, peers[-1])

    yield open_asker
    for peer in peers:
        await peer.close()


async def test_replies_that_fit_one_frame_count_as_well_while_the_peer_reads_nothing(opened: Open) -> None:
    slow_reader = await opened()
    await slow_reader.ask(200_000, 500)
    assert not await slow_reader.memory_is_free()
    given = 0
    for stream in range(1, 501):
        try:
            assert len(await slow_reader.peer.reply(stream)) == 200_000
            given += 1
        except RpcError as error:
            if error.code is not Code.RESOURCE_EXHAUSTED:
                raise
    assert BUDGET // 200_000 - 1 <= given < 400
    await until(lambda: slow_reader.server.running == 0)
    assert await slow_reader.memory_is_free()


async def test_a_peer_that_takes_huge_frames_gets_no_more_memory_for_that(opened: Open) -> None:
    slow_reader = await opened(ConnectionLimits(max_frame_bytes=1 << 30))
    await slow_reader.ask(MB, ASKED)
    assert not await slow_reader.memory_is_free()


async def test_resets_are_processed_while_replies_are_still_being_sent(opened: Open) -> None:
    slow_reader = await opened()
    await slow_reader.ask(MB, ASKED)
    assert not await slow_reader.memory_is_free()
    peer, cancel = slow_reader.peer, int(Code.CANCELLED)
    peer.write(b"".join(frame(RESET, 0, 0, stream, cancel) for stream in range(1, ASKED + 1)))
    await peer.until(lambda f: f[0] == RESET)
    await until(lambda: slow_reader.server.running == 0)
    assert await slow_reader.memory_is_free()


async def test_a_small_call_is_not_held_up_by_the_large_replies_before_it(opened: Open) -> None:
    slow_reader = await opened()
    await slow_reader.ask(MB, ASKED)
    peer = slow_reader.peer
    peer.write(peer.request("nothing", {}))
    assert await peer.reply(peer.last_stream) is None
    whole = sum(kind == REPLY and len(body) > MB for kind, *_, body in peer.frames)
    assert whole < BUDGET // MB - 5, "it came behind them all"


async def test_unsent_replies_are_dropped_and_freed_at_their_deadline(
    opened: Open,
) -> None:
    slow_reader = await opened()
    peer, body, ticks = slow_reader.peer, bytes(msgpack.packb({"size": MB})), ticks_of(0.3)
    peer.write(b"".join(frame(REQUEST, END, peer.method("give"), n, ticks, body) for n in range(1, 36)))
    await until(lambda: slow_reader.server.running)
    await until(lambda: slow_reader.server.running == 0)  # though the peer has read nothing
    _, _, _, _, code, _ = await peer.until(lambda f: f[0] == RESET)
    assert code == Code.DEADLINE_EXCEEDED
