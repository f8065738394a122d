"""Connecting to a server whose event loop has stopped in the same thread fails with an error that says so."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw._server.watchdog import Watchdog
from rpcfw.transport import TcpTransport, TlsConfig, TlsTransport, own_servers
from tests.platforms import LOOPS, WINDOWS

STOPPED = "on an event loop that is not running; .* loop_scope.* rpcfw.blocking.serve"


@rpcfw.service
class Stock:
    async def left(self) -> int:
        return 3


@pytest.fixture(autouse=True)
def no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_servers, "_HANDOVER_S", 0.0)


@pytest.fixture(params=LOOPS)
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=LOOPS[request.param]) as runner:
        yield runner


@contextlib.contextmanager
def stopped_server(runner: asyncio.Runner, **options: Any) -> Iterator[rpcfw.Server]:
    server = rpcfw.serve(Stock(), **options)
    runner.run(server.__aenter__())
    try:
        yield server
    finally:
        runner.run(server.__aexit__(None, None, None))


async def left(url: str, **options: Any) -> int:
    async with rpcfw.connect(url, retry=None, **options) as client:
        return await client.stub(Stock).left()


def on_another_loop(url: str, **options: Any) -> int:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(left(url, **options))


@pytest.mark.parametrize("url", ["tcp://127.0.0.1:{}", "tcp://localhost:{}", "grpc://127.0.0.1:{}"])
def test_the_error_names_the_loop(runner: asyncio.Runner, url: str) -> None:
    with stopped_server(runner) as server, pytest.raises(rpcfw.RpcError, match=STOPPED) as caught:
        on_another_loop(url.format(server.endpoint.port))
        assert (caught.value.code, caught.value.executed) == (rpcfw.Code.UNAVAILABLE, False)
        assert runner.run(left(server.endpoint.address)) == 3


def test_a_wildcard_address_is_recognized(runner: asyncio.Runner) -> None:
    with (
        stopped_server(runner, listen="tcp://0.0.0.0:0") as server,
        pytest.raises(rpcfw.RpcError, match=STOPPED),
    ):
        on_another_loop(f"tcp://127.0.0.1:{server.endpoint.port}")
        asyncio.run(own_servers.check_own_port(["192.0.2.1"], server.endpoint.port))  # another host


def test_tls_is_not_blamed(runner: asyncio.Runner, both_sides: TlsConfig) -> None:
    transports = {"tls": TlsTransport(both_sides)}
    with (
        stopped_server(runner, listen="tls://127.0.0.1:0", transports=transports) as server,
        pytest.raises(rpcfw.RpcError, match=STOPPED),
    ):
        on_another_loop(server.endpoint.address, transports=transports)


def test_a_blocking_client_names_the_loop_too(runner: asyncio.Runner) -> None:
    with (
        stopped_server(runner) as server,
        rpcfw.blocking.connect(server.endpoint, retry=None) as client,
        pytest.raises(rpcfw.RpcError, match=STOPPED),
    ):
        client.stub(Stock).left()


def test_a_closed_server_is_not_blamed(runner: asyncio.Runner) -> None:
    with stopped_server(runner) as server:
        port = server.endpoint.port
    asyncio.run(own_servers.check_own_port(["127.0.0.1"], port))


def test_another_thread_may_wait_for_the_loop(runner: asyncio.Runner) -> None:
    with stopped_server(runner) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(asyncio.run, own_servers.check_own_port(["127.0.0.1"], server.endpoint.port)).result()


def test_the_loop_may_move_to_another_thread(runner: asyncio.Runner) -> None:
    async def hand_over_while_connecting(port: int) -> None:
        check = asyncio.create_task(own_servers.check_own_port(["127.0.0.1"], port))
        await asyncio.sleep(0)  # the check finds the loop stopped
        thread.start()
        is_running.wait()
        await check

    loop, is_running = runner.get_loop(), threading.Event()
    thread = threading.Thread(target=loop.run_forever)
    with stopped_server(runner) as server:
        loop.call_soon(is_running.set)
        try:
            asyncio.run(hand_over_while_connecting(server.endpoint.port))
            assert on_another_loop(server.endpoint.address) == 3
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def test_a_stopped_loop_is_not_reported_as_blocked(runner: asyncio.Runner) -> None:
    watchdog = Watchdog(1.0, {})
    watchdog._loop = runner.get_loop()
    with mock.patch.object(watchdog._stopped, "wait", side_effect=[False] * 20 + [True]):
        watchdog._watch(threading.get_ident())
    assert watchdog.reports == 0


if not WINDOWS:

    def test_a_unix_socket_is_recognized(runner: asyncio.Runner, tmp_path: Path) -> None:
        with (
            stopped_server(runner, listen=f"unix://{tmp_path}/s") as server,
            pytest.raises(rpcfw.RpcError, match=STOPPED),
        ):
            on_another_loop(server.endpoint.address)

    def test_a_shared_port_may_have_another_server(runner: asyncio.Runner) -> None:
        with stopped_server(runner, transports={"tcp": TcpTransport(reuse_port=True)}) as server:
            asyncio.run(own_servers.check_own_port(["127.0.0.1"], server.endpoint.port))
