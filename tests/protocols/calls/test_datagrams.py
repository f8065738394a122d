"""Over udp://, one-way calls and heartbeats work. Other calls are rejected with the fix."""

from __future__ import annotations

import asyncio
import dataclasses
import socket
from collections.abc import AsyncIterator, Awaitable, Sequence
from typing import Any, cast

import pytest
import pytest_asyncio

import rpcfw
from rpcfw import CallKind, Client, Code, RpcError, Server
from rpcfw._core.metadata import Metadata, unpack_metadata
from rpcfw._protocols.native.datagram import DatagramChannel
from rpcfw._protocols.native.wire.frames import HEADER_BYTES, split_metadata
from rpcfw.middleware import ConcurrencyLimit
from tests.resources import descriptors, track
from tests.seed import seeded_rng
from tests.support.contract import KINDS, Contract, Service, Step, call
from tests.support.harness import QUIET

Datagrams = tuple[Service, Server, Client, Contract]


@pytest_asyncio.fixture
async def datagrams() -> AsyncIterator[Datagrams]:
    service = Service()
    server = rpcfw.serve(service, listen="udp://127.0.0.1:0", limits=QUIET)
    await server.start()
    client = rpcfw.connect(server.endpoint)
    yield service, server, client, client.stub(Contract)
    await client.close()
    await server.close()
    assert server.running == 0


async def test_a_one_way_call_arrives_with_metadata_and_deadline() -> None:
    calls: list[rpcfw.Call] = []

    class Noting(Service):
        async def tell(self, text: str) -> None:
            calls.append(rpcfw.current_call())
            await super().tell(text)

    noting = Noting()
    async with (
        rpcfw.serve(noting, listen="udp://127.0.0.1:0", limits=QUIET) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        told = cast(Any, client.stub(Contract)).with_options(metadata={"who": "ada"}, timeout_s=30)
        await told.tell("hello")
        await noting.event_log.until("told")
    assert noting.told == ["hello"]
    assert calls[0].metadata["who"] == "ada"
    assert 0 < calls[0].remaining_s(asyncio.get_running_loop()) <= 30
    assert calls[0].peer.startswith("127.0.0.1:")


async def test_heartbeats_are_answered(datagrams: Datagrams) -> None:
    (channel,) = datagrams[2].channels
    assert isinstance(channel, DatagramChannel)
    for _ in range(3):
        assert await channel.ping() >= 0


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.value.replace(" ", "_"))
async def test_a_call_that_needs_a_reply_is_rejected_with_the_fix(
    datagrams: Datagrams, kind: CallKind
) -> None:
    with pytest.raises(
        RpcError, match=r"expects a reply, but udp://.* supports only one-way calls; use a tcp://"
    ) as caught:
        await call(datagrams[3], kind, Step.SUCCEED)
    assert (caught.value.code, caught.value.executed) == (Code.UNIMPLEMENTED, False)


async def test_a_call_too_large_for_a_datagram_is_rejected_with_the_fix(datagrams: Datagrams) -> None:
    with pytest.raises(RpcError, match=r"at most 65507 bytes.*use tcp://") as caught:
        await datagrams[3].send(bytes(70_000))
    assert caught.value.code is Code.INVALID_ARGUMENT


@pytest.mark.posix(reason="the test counts descriptors in /dev/fd")
async def test_first_calls_at_the_same_time_share_one_socket(datagrams: Datagrams, monkeypatch) -> None:
    service, _, _, stub = datagrams
    openings, open_socket = [], DatagramChannel._open

    async def open_slowly(channel):
        openings.append(channel)
        await asyncio.sleep(0)  # as when a host name is resolved
        await open_socket(channel)

    monkeypatch.setattr(DatagramChannel, "_open", open_slowly)
    opened = track(descriptors)
    await asyncio.gather(*(stub.tell(str(number)) for number in range(10)))
    assert len(openings) == len(opened()) == 1
    await service.event_log.until("told", 10)


async def test_a_closed_client_sends_nothing_more(datagrams: Datagrams) -> None:
    service, _, client, stub = datagrams
    await stub.tell("first")
    await client.close()
    with pytest.raises(RpcError, match="closed") as caught:
        await stub.tell("second")
    assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
    await service.event_log.until("told")


async def test_invalid_datagrams_are_ignored(datagrams: Datagrams) -> None:
    service, server, _, stub = datagrams
    loop = asyncio.get_running_loop()
    where = (server.endpoint.host, server.endpoint.port)
    transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=where)
    for junk in (
        b"",
        b"x",
        bytes(16),
        b"\xff" * 16,
        b"GET / HTTP/1.1\r\n\r\n",
        seeded_rng().randbytes(1000),
        bytes(60_000),
    ):
        transport.sendto(junk)
    await stub.tell("still here")
    await service.event_log.until("told")
    transport.abort()  # on Windows, `close` leaks the socket during a write


@rpcfw.service("tests.udp.Users")
class OldUsers:
    def __init__(self) -> None:
        self.deleted = asyncio.Queue[str]()

    @rpcfw.method(oneway=True)
    async def delete(self, name: str, reason: str = "") -> None:
        self.deleted.put_nowait(name)


@dataclasses.dataclass
class Owner:
    name: str

    def __eq__(self, other: Any) -> bool:
        return bool(self.name == other.name)  # raises AttributeError for None

    def __hash__(self) -> int:
        return hash(self.name)


@rpcfw.service("tests.udp.Users")
class NewUsers:
    @rpcfw.method(oneway=True)
    async def delete(
        self,
        name: str,
        reason: str = "",
        *,
        dry_run: bool = False,
        keep: Sequence[str] = (),
        ages: tuple[float, float] = (0, 0),
        heir: Owner | None = None,
    ) -> None: ...

    @rpcfw.method(oneway=True)
    async def purge(self, name: str) -> None: ...


@pytest.mark.parametrize("arguments", [{"dry_run": True}, {"keep": ["mail"]}, {"heir": Owner("bob")}])
@pytest.mark.parametrize("middleware", [[], [ConcurrencyLimit(10)]], ids=["bare", "middleware"])
async def test_a_call_only_runs_if_the_parameters_that_the_server_lacks_have_their_defaults(
    arguments: dict[str, Any], middleware: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    old = OldUsers()
    async with (
        rpcfw.serve(old, listen="udp://127.0.0.1:0", middleware=middleware, limits=QUIET) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        users = client.stub(NewUsers)
        await users.delete("ada", "left", **arguments)
        await users.delete("bob", "left")
        await users.delete("eve", dry_run=False, keep=[], ages=(0.0, 0.0))
        assert [await old.deleted.get(), await old.deleted.get()] == ["bob", "eve"]
    assert "Users/delete failed with FAILED_PRECONDITION: it sets a parameter that this" in caplog.text


async def test_a_datagram_only_lists_the_optional_parameters_that_its_call_sets() -> None:
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.setblocking(False)
        receiver.bind(("127.0.0.1", 0))

        async def metadata_of(sending: Awaitable[None]) -> Metadata:
            await sending
            datagram = await loop.sock_recv(receiver, 1024)
            return unpack_metadata(split_metadata(datagram[HEADER_BYTES:], 1024)[0])

        async with rpcfw.connect(f"udp://127.0.0.1:{receiver.getsockname()[1]}") as client:
            users = client.stub(NewUsers)
            assert list(await metadata_of(users.purge("ada"))) == [":method"]
            for _ in range(2):  # the second round uses the cache
                assert list(await metadata_of(users.delete("ada", keep=[]))) == [":method"]
                assert (await metadata_of(users.delete("ada", "left")))[":parameters"] == "reason"
                listed = await metadata_of(users.delete("ada", "left", dry_run=True))
                assert listed[":parameters"] == "reason,dry_run"
