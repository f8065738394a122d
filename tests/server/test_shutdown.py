"""Server shutdown completes despite cancellations and clients that stay connected."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import threading
from pathlib import Path
from typing import Any

import pytest
import trustme

import rpcfw
from rpcfw import Code, RpcError, TlsConfig
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.wire.frames import GOAWAY
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.transport import TlsTransport
from tests.protocols.http.raw import Connection
from tests.support.contract import Contract, Service, Step
from tests.support.harness import Harness, connection_of, limits
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("tests.Ending")
class Ending:
    """Ends the server that serves it."""

    server: rpcfw.Server

    @rpcfw.method(offload="thread")
    def thread(self) -> str:
        return threading.current_thread().name

    async def close(self) -> None:
        await self.server.close()

    async def drain(self) -> str:
        await self.server.drain()
        return "bye"

    async def drain_in_task(self) -> None:
        self.draining = asyncio.create_task(self.server.drain())
        await asyncio.sleep(0.01)
        assert not self.draining.done()


def passing(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def handle(call: rpcfw.Call) -> Any:
        return await handler(call)

    return handle


def assert_ended(server: rpcfw.Server) -> None:
    assert server.running == 0
    assert server.connections == 0
    assert server._watchdog is not None
    assert server._watchdog._thread is not None
    assert not server._watchdog._thread.is_alive()
    with pytest.raises(RuntimeError, match="cannot schedule new futures after shutdown"):
        server._executors.threads().submit(int)


async def test_a_handler_that_closes_its_server_does_not_interrupt_the_shutdown() -> None:
    ending = Ending()
    ending.server = server = await rpcfw.serve(ending).start()
    async with rpcfw.connect(server.endpoint, middleware=[]) as client:
        stub: Any = client.stub(Ending)
        assert (await stub.thread()).startswith("rpcfw-handler")
        with pytest.raises(RpcError) as caught:
            await stub.close()
        assert caught.value.code is Code.UNAVAILABLE
        async with asyncio.timeout(30):
            await server.wait_closed()
        assert_ended(server)


async def test_shutdown_completes_despite_cancelled_drains() -> None:
    harness = Harness("tcp")
    service = Service()
    server = await harness.serve(service, limits=rpcfw.Limits())
    stub = harness.connect(server, middleware=[]).stub(Contract)
    service.thread_gate.set()
    in_thread: Any = stub.in_thread  # a plain def; the stub is async
    await in_thread("x")
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    drains = [asyncio.create_task(server.drain(60)) for _ in range(3)]
    await asyncio.sleep(0)
    for drain in drains:
        drain.cancel()
        await asyncio.sleep(0)
    async with asyncio.timeout(30):
        await server.wait_closed()
    assert all(drain.cancelled() for drain in drains)
    assert_ended(server)
    await asyncio.wait([waiting])
    await harness.close()


@virtual_time
async def test_a_drain_that_another_has_cut_short_ends_without_an_error() -> None:
    harness = Harness("mem")
    service = Service()
    server = await harness.serve(service)
    waiting = asyncio.create_task(harness.connect(server, timeout_s=None).stub(Contract).one(Step.WAIT))
    await service.event_log.until("waiting")
    first, second = (asyncio.create_task(server.drain(60)) for _ in range(2))
    await asyncio.sleep(1)
    first.cancel()
    await second
    assert now() == pytest.approx(1, abs=0.1)
    await asyncio.wait([waiting])
    await harness.close()


@virtual_time
async def test_closing_during_a_drain_closes_at_once() -> None:
    harness = Harness("mem")
    service = Service()
    server = await harness.serve(service)
    waiting = asyncio.create_task(harness.connect(server, timeout_s=None).stub(Contract).one(Step.WAIT))
    await service.event_log.until("waiting")
    draining = asyncio.create_task(server.drain(60))
    await asyncio.sleep(7)
    await server.close()
    await draining
    assert now() == pytest.approx(7, abs=0.1)
    with pytest.raises(RpcError):
        await waiting
    await harness.close()


async def test_a_client_during_its_tls_handshake_is_not_served_once_the_server_has_ended(
    tmp_path: Path,
) -> None:
    authority = trustme.CA()
    certificate = tmp_path / "certificate.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(certificate))
    trusting = ssl.create_default_context()
    authority.configure_trust(trusting)
    transports = {"tls": TlsTransport(TlsConfig(certificate=certificate))}
    server = rpcfw.serve(Service(), listen="tls://127.0.0.1:0", transports=transports)
    accepted, accept = asyncio.Event(), server._connections.accept

    def note_and_accept() -> asyncio.BufferedProtocol:
        accepted.set()
        return accept()

    server._connections.accept = note_and_accept  # type: ignore[method-assign]  # the same, telling when
    await server.start()
    reader, writer = await asyncio.open_connection(server.endpoint.host, server.endpoint.port)
    await accepted.wait()
    await server.close()
    async with asyncio.timeout(30):
        with contextlib.suppress(ConnectionError):
            await writer.start_tls(trusting, server_hostname="127.0.0.1")
            writer.write(Hello(ConnectionLimits()).pack())
            assert await reader.read() == b""
    assert server.connections == 0
    writer.transport.abort()


@pytest.mark.parametrize("reason", ["idle", "age"])
def test_a_client_that_ignores_goaway_is_disconnected_after_its_last_call(reason: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service = Service()
        most = limits(idle_s=50) if reason == "idle" else limits(max_age_s=50)
        server = await harness.serve(service, limits=most)
        client = harness.connect(server, timeout_s=None, options=rpcfw.ConnectionOptions(idle_s=None))
        stub = client.stub(Contract)
        await stub.nothing()
        session = connection_of(client).session
        session._handlers[GOAWAY] = lambda *frame: None  # type: ignore[index]  # deaf to it
        await asyncio.sleep(52)
        assert server.connections == 1
        waiting = asyncio.create_task(stub.one(Step.WAIT))
        await asyncio.sleep(60)
        assert server.connections == 1
        assert not waiting.done()
        service.gate.set()
        assert await waiting == 3
        await asyncio.sleep(2)
        assert server.connections == 0
        assert not server._connections.leaving
        await harness.close()

    scenario()


@pytest.mark.both_loops
@pytest.mark.parametrize("middleware", [[], [passing]], ids=["plain", "middleware"])
@pytest.mark.parametrize("protocol", ["tcp", "grpc", "http"])
async def test_a_handler_that_drains_its_server_replies(protocol: str, middleware: list[Any]) -> None:
    ending = Ending()
    options: dict[str, Any] = {"protocols": [Grpc(), Http()], "middleware": middleware}
    async with rpcfw.serve(ending, listen="tcp://127.0.0.1:0", **options) as server, asyncio.timeout(30):
        ending.server = server
        if protocol == "http":
            connection = await Connection.open(server.endpoint.address)
            assert (await connection.ask("/tests.Ending/drain", {})).json() == "bye"
            connection.close()
        else:
            async with rpcfw.connect(f"{protocol}://127.0.0.1:{server.endpoint.port}") as client:
                assert await client.stub(Ending).drain() == "bye"
        await server.wait_closed()


async def test_a_handler_waits_for_the_drain_of_another_server() -> None:
    ending = Ending()
    async with rpcfw.serve(Ending()) as other, rpcfw.serve(ending) as server:
        ending.server = other
        async with rpcfw.connect(server.endpoint) as client:
            await client.stub(Ending).drain()
            assert other._closed.is_set()


async def test_a_task_that_a_handler_starts_waits_for_the_whole_drain() -> None:
    ending = Ending()
    async with rpcfw.serve(ending) as server, rpcfw.connect(server.endpoint) as client:
        ending.server = server
        await client.stub(Ending).drain_in_task()
        await ending.draining
        assert server._closed.is_set()
