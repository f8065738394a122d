"""One-way calls of a program that does synchronous work between them."""

import asyncio
import contextlib
import socket
import threading
import time

import pytest

import rpcfw
from rpcfw import blocking
from rpcfw._protocols.native.wire.frames import GOAWAY, frame
from rpcfw.grpc import Grpc
from tests.protocols.native.one_way import Mail, block
from tests.support.harness import QUIET, SETTLE_S, Harness, connection_of, until
from tests.support.virtual_time import turns, virtual_time

both_protocols = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


def block_until(holds):
    """Wait without letting the event loop run."""
    give_up_at = time.monotonic() + SETTLE_S
    while not holds():
        assert time.monotonic() < give_up_at
        block(0.002)


def work(seconds):
    asyncio.get_running_loop().jump(seconds)


@both_protocols
@pytest.mark.both_loops
async def test_a_request_arrives_while_its_caller_blocks(scheme):
    mail = Mail()
    with blocking.serve(mail, protocols=[Grpc()], limits=QUIET) as server:
        async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client:
            stub = client.stub(Mail)
            await asyncio.gather(*(stub.ping() for _ in range(50)))  # makes the connection batch its writes
            for number in range(3):
                block(0.005)
                await stub.send(number)
                block_until(lambda number=number: number in mail.finished)


@contextlib.asynccontextmanager
async def connected(scheme):
    """Yield a service, a stub that has already called it, and the client. They use the in-memory transport."""
    harness, mail = Harness("mem"), Mail()
    server = await harness.serve(mail, protocols=[Grpc()])
    url = server.endpoint.address if scheme == "tcp" else f"{server.endpoint.address}?protocol=grpc"
    async with rpcfw.connect(url, transports=harness.transports) as client:
        await client.stub(Mail).send(0)
        await asyncio.sleep(1)
        yield mail, client.stub(Mail), client
    await harness.close()


@both_protocols
@virtual_time
async def test_a_burst_shares_its_writes(scheme, monkeypatch):
    async with connected(scheme) as (mail, stub, client):
        (connection,) = client.channels[0].connections
        link, writes = connection.session.link, []
        write = type(link).write
        monkeypatch.setattr(type(link), "write", lambda *arguments: writes.append(write(*arguments)))
        for number in range(1, 1000):
            await stub.send(number)
            work(0.0001)
        assert len(writes) < 100
        await until(lambda: len(mail.finished) == 1000)


@virtual_time
async def test_a_broadcast_to_many_connections_shares_its_writes(monkeypatch):
    harness, mail, writes = Harness("mem"), Mail(), []
    server = await harness.serve(mail)
    clients = [harness.connect(server) for _ in range(20)]
    for client in clients:
        await client.stub(Mail).send(0)
    await asyncio.sleep(1)
    for client in clients:
        connection_of(client).session.writer.batch = 1000
    link = type(connection_of(clients[0]).session.link)
    write = link.write
    monkeypatch.setattr(link, "write", lambda *arguments: writes.append(write(*arguments)))
    for _ in range(5):
        for client in clients:
            await client.stub(Mail).send(0)
            work(0.0001)
    assert len(writes) == len(clients)
    await until(lambda: len(mail.finished) == 120)
    await harness.close()


@both_protocols
@virtual_time
async def test_only_a_caller_that_has_held_the_loop_for_long_suspends(scheme):
    async with connected(scheme) as (_, stub, _):
        suspended = []
        for number in range(10):
            before = turns()
            await stub.send(number)
            suspended.append(turns() > before)
            work(0.1)
        assert suspended == [False, *[False, False, True] * 3]
        for number in range(3):
            await asyncio.sleep(1)
            before = turns()
            await stub.send(number)
            assert turns() == before


@both_protocols
@virtual_time
async def test_a_suspended_call_is_neither_overtaken_nor_lost_if_it_is_cancelled(scheme):
    async with connected(scheme) as (mail, stub, _):

        async def send_twice():
            await stub.send(1, 1)
            work(1)
            await stub.send(2, 1)

        sending = asyncio.create_task(send_twice())
        await asyncio.sleep(0)
        assert sending.cancel()
        await stub.send(3, 1)
        await asyncio.sleep(2)
        assert mail.started == [0, 1, 2, 3]
        assert sorted(mail.finished) == [0, 1, 2, 3]


@both_protocols
@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_blocking_loop_notices_a_shutdown(scheme, caplog):
    mail, sent = Mail(), []
    with blocking.serve(mail, protocols=[Grpc()], limits=QUIET, grace_s=60) as server:
        stopping = threading.Thread(target=server.drain)
        async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}", retry=None) as client:
            await client.stub(Mail).ping()
            stopping.start()
            with contextlib.suppress(rpcfw.RpcError):
                for number in range(1000):
                    block(0.02)
                    await client.stub(Mail).send(number)
                    sent.append(number)
        await asyncio.to_thread(stopping.join)
    assert len(sent) < 1000
    # After a second, a gRPC server refuses further streams, which the client logs.
    assert mail.finished == sent or (scheme == "grpc" and "one-way" in caplog.text)


@pytest.mark.parametrize(("idle_s", "is_logged"), [(0, True), (1, False)])
@virtual_time
async def test_a_recent_call_is_logged_if_the_server_closes_without_confirming_it(idle_s, is_logged, caplog):
    harness = Harness("mem")
    server = await harness.serve(Mail())
    client = harness.connect(server)
    await client.stub(Mail).send(1)
    await asyncio.sleep(idle_s + 0.01)
    await server.drain(0)
    await until(lambda: not client.channels[0].connections)
    await asyncio.sleep(1)
    assert ("one-way calls to mem://0 may be lost" in caplog.text) == is_logged
    await harness.close()


@pytest.mark.linux(reason="the kernel reports unacknowledged bytes")
@pytest.mark.both_loops
@pytest.mark.parametrize("is_read", [False, True])
async def test_closing_a_server_long_after_a_call_is_only_logged_if_the_call_was_not_read(is_read, caplog):
    mail = Mail()
    async with rpcfw.serve(mail, limits=QUIET) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Mail).ping()
        session = connection_of(client).session
        if not is_read:
            (accepted,) = server._connections
            accepted.session.link.pause_reading()
        await client.stub(Mail).send(1)
        await asyncio.sleep(0.3)
        await until(lambda: session.is_acknowledged)
        await server.close()
        await until(lambda: session.closed)
    assert mail.finished == ([1] if is_read else [])
    assert ("may be lost" in caplog.text) != is_read


@pytest.mark.linux(reason="the kernel reports unacknowledged bytes")
@pytest.mark.both_loops
@pytest.mark.parametrize("says_goodbye", [False, True])
@pytest.mark.parametrize("is_written_late", [False, True])
async def test_a_request_that_is_written_to_a_closed_server_is_logged(is_written_late, says_goodbye, caplog):
    loop = asyncio.get_running_loop()
    async with rpcfw.serve(Mail(), limits=QUIET) as real:
        hello = real._methods.table.hello
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with rpcfw.connect(f"tcp://127.0.0.1:{listener.getsockname()[1]}") as client:
            sending = asyncio.create_task(client.stub(Mail).send(1))
            peer, _ = await loop.sock_accept(listener)
            peer.setblocking(True)
            peer.sendall(hello.pack())
            await sending
            connection = connection_of(client)
            writer = connection.session.writer
            # The second request stays queued, like the end of a burst.
            writer.congested = is_written_late
            await client.stub(Mail).send(2)
            writer.flush()
            writer.congested = False
            block_until(lambda: connection.session.is_acknowledged)
            peer.recv(100_000)
            if says_goodbye:
                peer.sendall(frame(GOAWAY, 0, 0, 0, 0, b"shutting down"))
            peer.close()
            block(0.3)
            writer.flush()
            await until(lambda: connection.session.closed)
    assert ("may be lost" in caplog.text) == is_written_late
