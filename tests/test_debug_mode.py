"""`RPCFW_DEBUG=1` lets a process wait at a breakpoint. A paused host of a simulation plays that process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
import rpcfw.naming
from rpcfw import ClusterOptions, Code, RpcError, TlsConfig
from rpcfw._core.runtime import debug_mode
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.testing import Simulation, simulate
from rpcfw.transport import TlsTransport
from tests.support.harness import QUIET, until

PAUSE_S = 700.0
"""Longer than every default timeout of a connection."""
SCHEMES = ["tcp", "grpc"]
CLUSTERS = pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["direct", "cluster"])


@rpcfw.service("tests.Cart")
class Cart(rpcfw.Remote):
    async def size(self) -> int:
        return 2


@rpcfw.service("tests.Shop")
class Shop:
    async def open(self) -> rpcfw.Ref[Cart]:
        return Cart()


@rpcfw.service("tests.Stock")
class Stock:
    def __init__(self) -> None:
        self.events: list[str] = []
        self.gate = asyncio.Event()

    @rpcfw.method(idempotent=True)
    async def left(self) -> int:
        return await self._wait()

    @rpcfw.method(timeout_s=0.01)
    async def has_deadline(self) -> bool:
        return rpcfw.current_call().deadline != math.inf

    async def total(self, numbers: AsyncIterator[int]) -> int:
        with self._recording():
            total = sum([number async for number in numbers])
        return total + await self._wait()

    async def watch(self) -> AsyncIterator[int]:
        yield 1
        yield await self._wait()

    @rpcfw.method(oneway=True)
    async def note(self) -> None:
        self.events.append("noted")

    async def _wait(self) -> int:
        with self._recording():
            await self.gate.wait()
        return 3

    @contextlib.contextmanager
    def _recording(self):
        self.events.append("started")
        try:
            yield
        except BaseException:
            self.events.append("cancelled")
            raise
        self.events.append("finished")


@pytest.fixture(autouse=True)
def debugging(monkeypatch):
    monkeypatch.setenv("RPCFW_DEBUG", "1")
    monkeypatch.setattr(debug_mode, "_announce", lambda pid: None)


@contextlib.contextmanager
def ordinary():
    """Create clients and servers without debug mode."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RPCFW_DEBUG")
        yield


async def start_host(simulation: Simulation, name: str = "server") -> Stock:
    stock = Stock()

    async def serve(host):
        async with rpcfw.serve(stock, listen="tcp://0.0.0.0:7000", protocols=[Grpc()]):
            await asyncio.Event().wait()

    simulation.host(name, serve)
    await asyncio.sleep(1)
    return stock


async def pause(simulation: Simulation, host: str, pause_s: float = PAUSE_S) -> None:
    simulation.pause(host)
    await asyncio.sleep(pause_s)
    simulation.resume(host)


def serve(stock: Stock) -> rpcfw.Server:
    return rpcfw.serve(stock, listen="tcp://127.0.0.1:0", protocols=[Grpc(), Http()])


def url_of(server: rpcfw.Server, scheme: str) -> str:
    return f"{scheme}://127.0.0.1:{server.endpoint.port}"


# The switch


@pytest.mark.parametrize("value", ["1", "true", "Yes", "ON", "1 "])
def test_debug_mode_removes_only_the_default_timeout(value, monkeypatch):
    monkeypatch.setenv("RPCFW_DEBUG", value)
    assert rpcfw.connect("tcp://server:7000").timeout_s is None
    assert rpcfw.blocking.connect("tcp://server:7000").client.timeout_s is None
    assert rpcfw.connect("tcp://server:7000", timeout_s=10.0).timeout_s == 10
    assert rpcfw.serve(Stock()).limits.block_threshold_s is None


@pytest.mark.parametrize("value", ["", "0", "false", "No", "OFF"])
def test_other_values_leave_debug_mode_off(value, monkeypatch):
    monkeypatch.setenv("RPCFW_DEBUG", value)
    assert rpcfw.connect("tcp://server:7000").timeout_s == 10
    assert rpcfw.serve(Stock()).limits == rpcfw.Limits()


@pytest.mark.parametrize(
    "create",
    [lambda: rpcfw.connect("tcp://server:7000"), lambda: rpcfw.serve(Stock())],
    ids=["client", "server"],
)
def test_an_invalid_value_is_rejected(create, monkeypatch):
    monkeypatch.setenv("RPCFW_DEBUG", "verbose")
    with pytest.raises(ValueError, match="RPCFW_DEBUG must be 1 or 0, got 'verbose'"):
        create()


def test_a_process_logs_once_that_it_is_in_debug_mode(monkeypatch, caplog):
    monkeypatch.undo()
    monkeypatch.setenv("RPCFW_DEBUG", "1")
    debug_mode._announce.cache_clear()
    for _ in range(2):
        rpcfw.serve(Stock())
        rpcfw.connect("tcp://server:7000")
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert f"RPCFW_DEBUG is set, so process {os.getpid()} " in record.message


# A paused server


@CLUSTERS
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("moment", ["handshake", "call"])
def test_a_call_survives_a_paused_server(moment, scheme, cluster):
    async def scenario(simulation):
        stock = await start_host(simulation)
        options = "?keepalive_s=5" if scheme == "grpc" else ""
        async with rpcfw.connect(f"{scheme}://server:7000{options}", cluster=cluster) as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            if moment == "call":
                await asyncio.sleep(1)
            await pause(simulation, "server")
            await asyncio.sleep(5)  # the server reads the pings that have piled up
            stock.gate.set()
            assert await calling == 3
        assert stock.events == ["started", "finished"]

    simulate(scenario, 1)


def test_a_call_stays_on_its_paused_node():
    async def scenario(simulation):
        stocks = {name: await start_host(simulation, name) for name in ("a", "b")}
        async with rpcfw.connect("tcp://a:7000", "tcp://b:7000") as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            await asyncio.sleep(1)
            (name,) = [name for name, stock in stocks.items() if stock.events]
            await pause(simulation, name)
            assert [name for name, stock in stocks.items() if stock.events] == [name]
            stocks[name].gate.set()
            assert await calling == 3

    simulate(scenario, 1)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_closing_client_waits_until_a_paused_server_has_read_its_one_way_call(scheme):
    async def scenario(simulation):
        stock = await start_host(simulation)
        client = rpcfw.connect(f"{scheme}://server:7000")
        await client.stub(Stock).note()
        await asyncio.sleep(1)
        simulation.pause("server")
        await client.stub(Stock).note()
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(60)
        assert not closing.done()
        simulation.resume("server")
        await closing
        await asyncio.sleep(1)
        assert stock.events == ["noted", "noted"]

    simulate(scenario, 1)


@pytest.mark.parametrize("url", ["rpcfw://registry:7400", "rpcfw://registry:7400/stock"])
def test_a_call_outlasts_the_lease_of_its_paused_server(url, caplog):
    stock = Stock()

    async def serve_registry(host):
        async with rpcfw.naming.serve("tcp://0.0.0.0:7400"):
            await asyncio.Event().wait()

    async def serve_stock(host):
        address = "tcp://server:7000"
        async with (
            rpcfw.serve(stock, listen="tcp://0.0.0.0:7000") as server,
            rpcfw.register(server, "rpcfw://registry:7400", advertise=[address]),
            rpcfw.naming.bind("rpcfw://registry:7400/stock", server, advertise=address),
        ):
            await asyncio.Event().wait()

    async def scenario(simulation):
        simulation.host("registry", serve_registry)
        await asyncio.sleep(20)
        simulation.host("server", serve_stock)
        await asyncio.sleep(5)
        async with rpcfw.connect(url) as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            await asyncio.sleep(1)
            await pause(simulation, "server", 100)
            stock.gate.set()
            assert await calling == 3
            assert stock.events == ["started", "finished"]
            assert await client.stub(Stock).left() == 3

    simulate(scenario, 1)


@pytest.mark.parametrize("paused", ["server", "client"])
def test_a_reference_survives_a_pause(paused):
    async def serve_shop(host):
        async with rpcfw.serve(Shop(), listen="tcp://0.0.0.0:7000"):
            await asyncio.Event().wait()

    async def use_cart():
        async with rpcfw.connect("tcp://server:7000") as client, await client.stub(Shop).open() as cart:
            await asyncio.sleep(10)
            return await cart.size()

    async def scenario(simulation):
        simulation.host("server", serve_shop)
        await asyncio.sleep(1)
        using = asyncio.ensure_future(simulation.host("client").call(use_cart))
        await asyncio.sleep(1)
        await pause(simulation, paused)
        assert await using == 2

    simulate(scenario, 1)


@CLUSTERS
def test_a_call_still_fails_if_no_server_listens(cluster):
    async def scenario(simulation):
        await start_host(simulation)
        async with rpcfw.connect("tcp://server:7001", cluster=cluster) as client:
            with pytest.raises(RpcError) as caught:
                await client.stub(Stock).left()
        assert caught.value.code is Code.UNAVAILABLE

    simulate(scenario, 1)


@pytest.mark.both_loops
async def test_a_tls_client_waits_for_the_handshake():
    may_close = asyncio.Event()

    async def stay_silent(reader, writer):
        await may_close.wait()
        writer.close()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as listener:
        url = f"tls://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        transports = {"tls": TlsTransport(TlsConfig(), connect_timeout_s=0.001)}
        async with rpcfw.connect(url, transports=transports, retry=None) as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            await asyncio.sleep(0.1)
            may_close.set()
            with pytest.raises(RpcError) as caught:
                await calling
    assert "timed out" not in caught.value.message


@pytest.mark.parametrize(
    ("scheme", "cluster", "moment", "option"),
    [
        ("tcp", None, "call", "keepalive_timeout_s.*RPCFW_DEBUG=1"),
        ("grpc", None, "call", "keepalive_timeout_s.*RPCFW_DEBUG=1"),
        ("tcp", ClusterOptions(), "call", "max_missed_heartbeats"),
        ("tcp", None, "handshake", "handshake_timeout_s"),
        ("tcp", ClusterOptions(), "handshake", "attempt_s"),
    ],
)
def test_without_debug_mode_the_error_names_the_option(scheme, cluster, moment, option):
    async def scenario(simulation):
        await start_host(simulation)
        url = f"{scheme}://server:7000"
        async with rpcfw.connect(url, timeout_s=None, retry=None, cluster=cluster) as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            if moment == "call":
                await asyncio.sleep(1)
            simulation.pause("server")
            with pytest.raises(RpcError, match=option):
                await calling

    with ordinary():
        simulate(scenario, 1)


# A paused client


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_stream_survives_a_paused_client(scheme):
    async def read():
        async with rpcfw.connect(f"{scheme}://server:7000") as client:
            return [item async for item in client.stub(Stock).watch()]

    async def scenario(simulation):
        stock = await start_host(simulation)
        reading = asyncio.ensure_future(simulation.host("client").call(read))
        await asyncio.sleep(1)
        await pause(simulation, "client")
        stock.gate.set()
        assert await reading == [1, 3]

    simulate(scenario, 1)


# Handlers. These tests use sockets, because a simulation does not run the compiled core.


@pytest.mark.both_loops
@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_handler_has_no_deadline(scheme):
    async with serve(Stock()) as server, rpcfw.connect(url_of(server, scheme)) as client:
        stub = rpcfw.with_options(client.stub(Stock), timeout_s=600)
        assert [await stub.has_deadline() for _ in range(3)] == [False] * 3


async def test_an_http_handler_has_no_deadline():
    async with serve(Stock()) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.endpoint.port)
        for _ in range(3):  # the compiled core takes over after the first
            writer.write(http_request("has_deadline"))
            await reader.readuntil(b"\r\n\r\n")
            assert await reader.readuntil(b"e") == b"false"  # "true" also ends there
        writer.close()
        await writer.wait_closed()


def http_request(method: str) -> bytes:
    head = f"POST /tests.Stock/{method} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: 2\r\n\r\n{{}}".encode()


async def test_an_http_handler_continues_after_its_caller_has_gone():
    stock = Stock()
    async with serve(stock) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.endpoint.port)
        writer.write(http_request("left"))
        await until(lambda: stock.events)
        writer.close()
        await writer.wait_closed()
        await until(lambda: not server.connections)
        stock.gate.set()
        await until(lambda: not server.running)
    assert stock.events == ["started", "finished"]


@pytest.mark.both_loops
@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_handler_continues_after_its_caller_has_cancelled(scheme):
    stock = Stock()
    async with serve(stock) as server, rpcfw.connect(url_of(server, scheme)) as client:
        stub = rpcfw.with_options(client.stub(Stock), timeout_s=600)
        await stub.has_deadline()
        calling = asyncio.create_task(stub.left())
        await until(lambda: stock.events)
        calling.cancel()
        await asyncio.wait([calling])
        await stub.has_deadline()  # the server has now read the cancellation
        stock.gate.set()
        await until(lambda: not server.running)
    assert stock.events == ["started", "finished"]


async def numbers(*, is_complete: bool) -> AsyncIterator[int]:
    yield 1
    if not is_complete:
        await asyncio.Event().wait()


async def read_all(items: AsyncIterator[int]) -> list[int]:
    return [item async for item in items]


CALLS = {
    "unary": (lambda stub: stub.left(), "finished"),
    "complete upload": (lambda stub: stub.total(numbers(is_complete=True)), "finished"),
    "open upload": (lambda stub: stub.total(numbers(is_complete=False)), "cancelled"),
    "download": (lambda stub: read_all(stub.watch()), "cancelled"),
}


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("ending", ["timeout", "disconnect"])
@pytest.mark.parametrize("kind", CALLS)
def test_only_an_open_stream_ends_with_its_caller(kind, ending, scheme):
    make_call, outcome = CALLS[kind]

    async def scenario(simulation):
        stock = await start_host(simulation)
        async with rpcfw.connect(f"{scheme}://server:7000", retry=None) as client:
            calling = asyncio.create_task(make_call(rpcfw.with_options(client.stub(Stock), timeout_s=5)))
            await asyncio.sleep(10 if ending == "timeout" else 1)
        with pytest.raises(RpcError):
            await calling
        await asyncio.sleep(60)
        stock.gate.set()
        await asyncio.sleep(1)
        assert stock.events[-1] == outcome

    simulate(scenario, 1)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_shutdown_still_cancels_a_handler_that_has_lost_its_caller(scheme, caplog):
    stock = Stock()
    async with rpcfw.serve(
        stock, listen="tcp://127.0.0.1:0", protocols=[Grpc()], limits=QUIET, grace_s=0
    ) as server:
        async with rpcfw.connect(url_of(server, scheme), retry=None) as client:
            calling = asyncio.create_task(client.stub(Stock).left())
            await until(lambda: stock.events)
        await asyncio.gather(calling, return_exceptions=True)
    assert stock.events == ["started", "cancelled"]
