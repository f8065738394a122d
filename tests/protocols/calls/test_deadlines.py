"""Deadlines end a call, its handler and its waits at the exact virtual time."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgpack
import pytest

import rpcfw
from rpcfw import CallKind, Code, ConnectionLimits, Endpoint, Origin, RpcError
from rpcfw._core.failures.public import public_view
from rpcfw._protocols.native.wire.frames import END, HELLO, REQUEST, frame
from rpcfw._protocols.native.wire.handshake import Hello
from tests.support.contract import KINDS, Contract, Service, Step, call
from tests.support.harness import Harness, connection_of, limits, until
from tests.support.raw_peer import RawPeer
from tests.support.virtual_time import now, virtual_time

MB = 1_000_000
TICK_S = 1e-5
"""What a deadline is cut down to on the wire."""


async def begin(harness: Harness, **options: Any) -> tuple[Service, Contract, rpcfw.Client]:
    service = Service()
    client = harness.connect(await harness.serve(service), **options)
    stub = client.stub(Contract)
    await stub.nothing()
    return service, stub, client


def within(stub: Contract, timeout_s: float) -> Contract:
    return cast(Contract, cast(Any, stub).with_options(timeout_s=timeout_s))


def server_links(harness: Harness) -> list[Any]:
    return [connection.session.link for server in harness.servers for connection in server._connections]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.value.replace(" ", "_"))
def test_a_call_ends_at_its_deadline_on_both_sides(kind: CallKind) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service, stub, _ = await begin(harness)
        with pytest.raises(RpcError, match=r"before the deadline|at its deadline") as caught:
            await call(within(stub, 3.5), kind, Step.WAIT)
        assert caught.value.code is Code.DEADLINE_EXCEEDED
        assert now() == pytest.approx(3.5, abs=2 * TICK_S)
        await service.event_log.until("cancelled")
        assert now() == pytest.approx(3.5, abs=2 * TICK_S)
        await harness.close()

    scenario()


@pytest.mark.parametrize("left_s", [0, 0.0, -0.001, -7.3])
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.value.replace(" ", "_"))
def test_a_non_positive_remaining_time_is_an_expired_deadline(kind: CallKind, left_s: float) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service = Service()
        client = harness.connect(await harness.serve(service))
        for _ in range(2):  # before there is a connection, and with one
            with pytest.raises(RpcError, match="the deadline expired before the call was sent") as caught:
                await call(within(client.stub(Contract), left_s), kind, Step.SUCCEED)
            assert caught.value.code is Code.DEADLINE_EXCEEDED
            await client.stub(Contract).nothing()
        assert not service.event_log.counts["started"]
        await harness.close()

    scenario()


@pytest.mark.parametrize("timeout_s", [-1, -1.0, -30, float("nan"), float("-inf")])
async def test_an_invalid_timeout_is_rejected(tcp_harness: Harness, timeout_s: float) -> None:
    stub = tcp_harness.connect(await tcp_harness.serve(Service())).stub(Contract)
    with pytest.raises(ValueError, match="must be None or a positive number"):
        within(stub, timeout_s)


@virtual_time
async def test_a_one_way_call_ends_at_its_deadline_without_a_waiting_caller() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness)
    await within(stub, 3).tell_slowly("x")
    await service.event_log.until("telling")
    await client.close()
    await service.event_log.until("cancelled")
    assert now() == pytest.approx(3, abs=2 * TICK_S)
    await harness.close()


async def test_a_server_enforces_the_deadline_even_if_the_caller_does_not(tcp_harness: Harness) -> None:
    server = await tcp_harness.serve(service := Service())
    peer = await RawPeer.connect(server)
    for name, argument in (("one", "step"), ("out", "step")):
        peer.last_stream += 1
        arguments = msgpack.packb({argument: "wait"})
        peer.write(frame(REQUEST, END, peer.method(name), peer.last_stream, 2000, arguments))
        error = await peer.refusal(peer.last_stream)
        assert (error.code, error.executed) == (Code.DEADLINE_EXCEEDED, True)
        assert "the handler was cancelled because the deadline was exceeded" in error.message
    assert service.event_log.counts["cancelled"] == service.event_log.counts["waiting"]
    await peer.close()


@virtual_time
async def test_only_unary_calls_have_the_clients_timeout() -> None:
    harness = Harness("mem")
    _, stub, _ = await begin(harness)
    with pytest.raises(RpcError, match="deadline"):
        await stub.one(Step.WAIT)
    assert now() == pytest.approx(10, abs=0.001)
    for kind in (CallKind.SERVER_STREAM, CallKind.CLIENT_STREAM, CallKind.BIDIRECTIONAL):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(3600):
                await call(stub, kind, Step.WAIT)
    await harness.close()


@pytest.mark.parametrize("options", [{}, {"cluster": rpcfw.ClusterOptions()}], ids=["direct", "cluster"])
@virtual_time
async def test_only_the_error_at_the_default_timeout_names_the_option(options: dict[str, Any]) -> None:
    harness = Harness("mem")
    _, stub, _ = await begin(harness, **options)
    for _ in range(2):  # a method's first call takes another path
        with pytest.raises(RpcError) as caught:
            await stub.one(Step.WAIT)
        assert (caught.value.code, caught.value.details) == (Code.DEADLINE_EXCEEDED, {})
        assert caught.value.message.count("timeout_s") == 1
        view = public_view(caught.value)
        assert view is not None
        assert "timeout_s" not in view.message
    for timeout_s in (3, 30):
        with pytest.raises(RpcError) as caught:
            await within(stub, timeout_s).one(Step.WAIT)
        assert "timeout_s" not in caught.value.message
    await harness.close()


@virtual_time
async def test_the_timeout_of_another_call_does_not_name_the_option() -> None:
    harness = Harness("mem")
    _, backend, _ = await begin(harness)
    messages = []

    @rpcfw.service
    class Relay:
        async def wait(self) -> None:
            try:
                await backend.one(Step.WAIT)
            except RpcError as error:
                messages.append(error.message)

        async def fail(self) -> None:
            raise RpcError(Code.DEADLINE_EXCEEDED, "the database is slow")

    relay = harness.connect(await harness.serve(Relay())).stub(Relay)
    await rpcfw.with_options(relay, timeout_s=30).wait()
    assert "timeout_s" not in messages[0]
    with pytest.raises(RpcError, match=r"the database is slow$"):
        await relay.fail()
    await harness.close()


@virtual_time
async def test_timeout_precedence_is_caller_then_interface_then_client() -> None:
    @rpcfw.service
    class Slow:
        @rpcfw.method(timeout_s=20)
        async def wait(self) -> None:
            await asyncio.sleep(1000)

    harness = Harness("mem")
    stub = harness.connect(await harness.serve(Slow()), timeout_s=5).stub(Slow)
    for waiting, expected in ((stub, 20), (within(cast(Any, stub), 2), 2), (within(cast(Any, stub), 30), 30)):
        began = now()
        with pytest.raises(RpcError):
            await cast(Slow, waiting).wait()
        assert now() - began == pytest.approx(expected, abs=0.001)
    await harness.close()


@virtual_time
async def test_many_deadlines_each_end_their_own_call() -> None:
    harness = Harness("mem")
    _, stub, _ = await begin(harness)
    ended: list[float] = []

    async def wait(timeout_s: float) -> None:
        with pytest.raises(RpcError):
            await within(stub, timeout_s).one(Step.WAIT)
        ended.append(now() - timeout_s)

    await asyncio.gather(*(wait(1 + number * 0.37) for number in range(300)))
    assert all(-2 * TICK_S < late < 0.005 for late in ended)
    await harness.close()


@virtual_time
async def test_a_handler_is_cancelled_once_at_its_deadline_and_may_clean_up() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    others = [asyncio.create_task(within(stub, 2.0 + n).one(Step.WAIT)) for n in range(3)]
    with pytest.raises(RpcError):
        await within(stub, 1).clean_up_slowly()
    await asyncio.wait(others)
    service.cleanup_gate.set()
    await service.event_log.until("cleaned up")
    assert service.event_log.counts["disturbed"] == 0
    assert [type(other.exception()) for other in others] == [RpcError] * 3
    await harness.close()


@virtual_time
async def test_a_deadline_ends_the_wait_for_a_link_that_takes_no_bytes() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness)
    (link,) = server_links(harness)
    link.pause_reading()
    stuck = [asyncio.create_task(stub.blob(bytes(MB))) for _ in range(2)]
    await until(lambda: connection_of(client).session.writer.congested)
    began = now()
    with pytest.raises(RpcError, match="did not accept more data before the deadline") as caught:
        await within(stub, 2).nothing()
    assert (caught.value.code, caught.value.executed) == (Code.DEADLINE_EXCEEDED, False)
    assert now() - began == pytest.approx(2, abs=0.001)
    link.resume_reading()
    await asyncio.gather(*stuck)
    await harness.close()


@virtual_time
async def test_a_deadline_during_a_large_item_ends_the_call_and_no_other() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness)
    connection = connection_of(client)
    link = cast(Any, connection.session.link)
    reading = asyncio.create_task(call_blobs(within(stub, 2)))
    while not any(c.session.writer.congested for server in harness.servers for c in server._connections):
        link.pause_reading()  # the client stops to read: the item stays on its way
        await asyncio.sleep(0)
    await asyncio.sleep(3)
    assert isinstance(reading.exception(), RpcError)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    link.resume_reading()
    await service.event_log.until("waiting")
    service.gate.set()
    assert await waiting == 3
    assert connection_of(client) is connection
    await harness.close()


async def call_blobs(stub: Contract) -> list[bytes]:
    return [blob async for blob in stub.blobs([10 * MB, 10 * MB])]


# ---------------------------------------------------------------------------------------------- while connecting


class Silent(asyncio.BufferedProtocol):
    """Accepts a link and says nothing; or says what it was given, at once."""

    def __init__(self, says: bytes = b"") -> None:
        self._says = says
        self._buffer = memoryview(bytearray(1024))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._says:
            cast(asyncio.Transport, transport).write(self._says)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        pass


async def stranger(harness: Harness, says: bytes = b"", **options: Any) -> tuple[rpcfw.Client, Contract]:
    """A client of something that is no server."""
    address = Endpoint.parse(harness.address())
    await harness.memory.listen(address, lambda: Silent(says))
    client = rpcfw.connect(address, transports=harness.transports, middleware=[], **options)
    harness.clients.append(client)
    return client, client.stub(Contract)


@virtual_time
async def test_a_silent_listener_fails_after_the_handshake_timeout() -> None:
    harness = Harness("mem")
    _, stub = await stranger(harness)
    with pytest.raises(
        RpcError, match=r"did not complete the handshake within 5 s; is it an rpcfw server\?"
    ) as caught:
        await stub.nothing()
    error = caught.value
    assert (error.code, error.origin, error.executed) == (Code.UNAVAILABLE, Origin.CONNECTION, False)
    assert now() == pytest.approx(5)
    await harness.close()


@virtual_time
async def test_a_deadline_ends_the_wait_for_a_connection() -> None:
    harness = Harness("mem")
    _, stub = await stranger(harness)
    with pytest.raises(RpcError, match="no connection to mem://0 before the deadline") as caught:
        await within(stub, 1).nothing()
    assert (caught.value.code, caught.value.executed) == (Code.DEADLINE_EXCEEDED, False)
    assert now() == pytest.approx(1)
    await harness.close()


@pytest.mark.parametrize("says", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-OpenSSH_9.6\r\n", bytes(16)])
def test_another_protocol_is_detected_at_once_from_its_first_bytes(says: bytes) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        _, stub = await stranger(harness, says)
        with pytest.raises(RpcError, match="does not speak rpcfw: the data received starts with") as caught:
            await stub.nothing()
        assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
        assert repr(says[:16]) in caught.value.message
        assert now() == 0
        await harness.close()

    scenario()


@virtual_time
async def test_a_call_that_waits_for_a_connection_fails_when_its_client_closes() -> None:
    harness = Harness("mem")
    client, stub = await stranger(harness)
    calling = [asyncio.create_task(stub.nothing()) for _ in range(3)]
    await asyncio.sleep(1)
    await client.close()
    for error in await asyncio.gather(*calling, return_exceptions=True):
        assert isinstance(error, RpcError)
        assert (error.code, error.executed) == (Code.UNAVAILABLE, False)
        assert "closed" in error.message
    with pytest.raises(RpcError, match="this client is closed"):
        await stub.nothing()
    await harness.close()


@virtual_time
async def test_a_call_cancelled_while_it_waits_for_a_connection_leaves_the_attempt_to_others() -> None:
    harness = Harness("mem")
    _, stub = await stranger(harness)
    first, second = (asyncio.create_task(stub.nothing()) for _ in range(2))
    await asyncio.sleep(1)
    first.cancel()
    await asyncio.wait([first, second])
    assert first.cancelled()
    assert isinstance(second.exception(), RpcError)
    assert now() == pytest.approx(5)
    await harness.close()


@virtual_time
async def test_a_client_that_never_says_hello_is_closed_with_the_reason() -> None:
    harness = Harness("mem")
    server = await harness.serve(Service(), limits=limits(handshake_timeout_s=3))
    heard = bytearray()

    class Mute(Silent):
        def buffer_updated(self, nbytes: int) -> None:
            heard.extend(self._buffer[:nbytes])

    await harness.memory.connect(server.endpoint, Mute)
    await asyncio.sleep(1)
    assert server.connections == 1
    await asyncio.sleep(4)
    assert server.connections == 0
    assert b"no handshake received within 3 s" in heard
    await harness.close()


@virtual_time
async def test_a_server_that_drains_says_hello_first_to_a_client_that_has_not_yet() -> None:
    harness = Harness("mem")
    server = await harness.serve(Service())
    heard = bytearray()

    class Slow(Silent):
        def buffer_updated(self, nbytes: int) -> None:
            heard.extend(self._buffer[:nbytes])

    link = await harness.memory.connect(server.endpoint, Slow)
    await until(lambda: server.connections)
    draining = asyncio.create_task(server.drain(10))
    await asyncio.sleep(1)
    assert not heard
    link.write(Hello(ConnectionLimits()).pack())
    await until(lambda: b"the server is shutting down" in heard)
    assert heard[4] == HELLO
    link.close()
    await draining
    await harness.close()


@virtual_time
async def test_a_server_that_drains_while_a_client_connects_is_reported() -> None:
    harness = Harness("mem")
    server = await harness.serve(Service())
    client = harness.connect(server, middleware=[])
    calling = asyncio.create_task(client.stub(Contract).nothing())
    await until(lambda: server.connections)
    draining = asyncio.create_task(server.drain(10))
    with pytest.raises(RpcError, match="the server is shutting down") as caught:
        await calling
    assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
    await draining
    assert now() < 1
    await harness.close()
