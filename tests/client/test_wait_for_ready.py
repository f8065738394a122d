"""With `wait_for_ready`, calls wait until their deadline for a server that is still starting."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
from examples.ports import free_port
from rpcfw import CallRoute, ClusterOptions, Code, RpcError
from rpcfw.grpc import Grpc
from rpcfw.middleware import Broadcast
from rpcfw.transport import MemoryTransport
from tests.client.cluster.fleet import Desk, Fleet
from tests.support.harness import QUIET, until
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("tests.Late")
class Late:
    def __init__(self):
        self.calls = 0

    async def hello(self) -> str:
        self.calls += 1
        return "hello"

    async def count(self) -> AsyncIterator[int]:
        yield 1

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])


class Network(MemoryTransport):
    """Connects every endpoint to one server, and records the time of each attempt."""

    def __init__(self):
        super().__init__()
        self.attempts = []
        self.late = Late()

    async def connect(self, endpoint, receiver):
        self.attempts.append(now())
        return await super().connect(rpcfw.Endpoint.parse("mem://late"), receiver)

    def server(self):
        return rpcfw.serve(
            self.late, listen="mem://late", transports={"mem": self}, limits=QUIET, protocols=[Grpc()]
        )

    def client(self, url="mem://late", **options):
        options.setdefault("wait_for_ready", True)
        return rpcfw.connect(url, transports={"mem": self, "tcp": self}, **options)


TARGETS = pytest.mark.parametrize(
    "target",
    [
        {"url": url, "cluster": cluster}
        for url in ("mem://late", "grpc://127.0.0.1:1")
        for cluster in (None, ClusterOptions())
    ],
    ids=["native", "native cluster", "grpc", "grpc cluster"],
)


async def numbers():
    yield 1
    yield 2


async def listed(items):
    return [item async for item in items]


@pytest.mark.slow_cases
@TARGETS
@virtual_time
async def test_calls_and_streams_start_promptly_after_a_long_wait(target):
    network = Network()
    async with network.client(**target, timeout_s=100, retry=None) as client:
        stub = client.stub(Late)
        calls = asyncio.gather(stub.hello(), listed(stub.count()), stub.total(numbers()))
        await asyncio.sleep(60)
        async with network.server():
            await asyncio.sleep(0.7)
            assert calls.done()
            assert await calls == ["hello", [1], 3]


@TARGETS
@virtual_time
async def test_the_deadline_ends_the_wait_with_the_last_connection_failure(target):
    async with Network().client(**target, timeout_s=5) as client:
        stub = client.stub(Late)
        for call in stub.hello, lambda: listed(rpcfw.with_options(stub, timeout_s=5).count()):
            with pytest.raises(RpcError, match=r"wait_for_ready.*cannot connect") as raised:
                await call()
            assert (raised.value.code, raised.value.executed) == (Code.DEADLINE_EXCEEDED, False)


@TARGETS
@virtual_time
async def test_calls_do_not_wait_by_default(target):
    async with Network().client(**target, wait_for_ready=False) as client:
        with pytest.raises(RpcError) as raised:
            await client.stub(Late).hello()
        assert raised.value.code is Code.UNAVAILABLE


@TARGETS
@virtual_time
async def test_closing_the_client_fails_a_call_that_waits_without_a_deadline(target):
    async with Network().client(**target, timeout_s=None) as client:
        call = asyncio.ensure_future(client.stub(Late).hello())
        await asyncio.sleep(30)
    with pytest.raises(RpcError, match="closed"):
        await call


@TARGETS
@virtual_time
async def test_calls_wait_again_during_a_restart_and_a_cancelled_call_never_runs(target):
    network = Network()
    async with network.client(**target) as client:
        stub = client.stub(Late)
        async with network.server():
            await stub.hello()
        kept, cancelled = asyncio.ensure_future(stub.hello()), asyncio.ensure_future(stub.hello())
        await asyncio.sleep(5)
        cancelled.cancel()
        async with network.server():
            assert await kept == "hello"
    assert network.late.calls == 2


@virtual_time
async def test_waiting_calls_share_their_connection_attempts_and_one_log_record(caplog):
    network = Network()
    async with network.client(timeout_s=5) as client:
        await asyncio.gather(*(client.stub(Late).hello() for _ in range(50)), return_exceptions=True)
    assert 5 < len(network.attempts) < 20
    assert caplog.text.count("waiting for mem://late") == 1


@virtual_time
async def test_ready_waits_for_a_single_server():
    network = Network()
    async with network.client() as client:
        ready = asyncio.ensure_future(client.ready(Late))
        await asyncio.sleep(20)
        assert not ready.done()
        async with network.server():
            await ready


@pytest.mark.parametrize("middleware", [[], [Broadcast()]], ids=["one node", "broadcast"])
@virtual_time
async def test_a_call_waits_for_the_first_instance_in_a_registry(middleware):
    async with contextlib.aclosing(_Fleet()) as fleet:
        stub = fleet.connect(wait_for_ready=True, middleware=middleware).stub(Desk)
        with pytest.raises(RpcError, match="the registry lists no servers") as raised:
            await stub.who()
        assert raised.value.code is Code.DEADLINE_EXCEEDED
        call = asyncio.ensure_future(stub.who())
        await asyncio.sleep(3)
        await fleet.enlist("a")
        await asyncio.sleep(3)
        await fleet.start("a")
        assert await call == "a"


class _Fleet(Fleet):
    aclose = Fleet.close


@virtual_time
async def test_a_pinned_call_waits_for_its_own_node():
    async with contextlib.aclosing(_Fleet()) as fleet:
        await fleet.open("a")
        await fleet.enlist("b")
        stub = fleet.connect(wait_for_ready=True).stub(Desk)
        with pytest.raises(RpcError, match="pinned to mem://b") as raised:
            await rpcfw.with_options(stub, route=CallRoute(pinned="mem://b")).who()
        assert raised.value.code is Code.DEADLINE_EXCEEDED


@pytest.mark.both_loops(uvloop="scenarios")
async def test_the_blocking_client_waits_for_a_tcp_server(caplog):
    url = f"tcp://127.0.0.1:{free_port()}"
    with rpcfw.blocking.connect(url, wait_for_ready=True, timeout_s=30) as client:
        call = asyncio.ensure_future(asyncio.to_thread(client.stub(Late).hello))
        await until(lambda: "waiting for" in caplog.text)
        async with rpcfw.serve(Late(), listen=url):
            assert await call == "hello"


def test_a_number_of_seconds_is_rejected():
    with pytest.raises(TypeError, match=r"wait_for_ready=5 .*timeout_s"):
        rpcfw.connect("mem://late", wait_for_ready=5)


@virtual_time
async def test_waiting_for_the_process_s_own_server_is_not_logged(caplog):
    async with Network().client("mem://local", timeout_s=5) as client:
        with pytest.raises(RpcError):
            await client.stub(Late).hello()
    assert "waiting for" not in caplog.text
