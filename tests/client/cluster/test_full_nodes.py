"""A one-way call that finds no room at one server has not left the client, so it goes to another."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.balancer import ConsistentHash, RoundRobin, by_argument
from rpcfw.grpc import Grpc
from rpcfw.testing import simulate
from tests.protocols.simulated_link import MIB, both_protocols
from tests.support.harness import limits

DOCUMENT = bytes(10_000)


@rpcfw.service("tests.Archive")
class Archive:
    def __init__(self, delay_s):
        self.delay_s = delay_s
        self.started, self.finished = [], []

    @rpcfw.method(oneway=True)
    async def store(self, number: int, document: bytes) -> None:
        self.started.append(number)
        await asyncio.sleep(self.delay_s)
        self.finished.append(number)


class FirstNode:
    def route(self, nodes, call):
        return nodes[:1]


def send_100(scheme, delays_s, stub_options=dict, **options):
    """Send 100 calls to a server for each delay. Return their services, the failed calls, and the virtual time."""
    archives = [Archive(delay_s) for delay_s in delays_s]

    def program(archive):
        async def serve(_):
            settings = {"limits": limits(max_memory_bytes=4 * MIB), "protocols": [Grpc()]}
            async with rpcfw.serve(archive, listen="tcp://0.0.0.0:7000", **settings) as server:
                await server.wait_closed()

        return serve

    async def main(simulation):
        for number, archive in enumerate(archives):
            simulation.host(f"s{number}", program(archive))
        urls = [f"{scheme}://s{number}:7000" for number in range(len(archives))]
        clock, errors = asyncio.get_running_loop().time, {}
        async with rpcfw.connect(*urls, **{"balancer": RoundRobin(), **options}) as client:
            await client.ready(Archive, nodes=len(urls))
            began = clock()
            for number in range(100):
                try:
                    await client.stub(Archive).with_options(**stub_options()).store(number, DOCUMENT)
                except RpcError as error:
                    errors[number] = error
            took_s = clock() - began
            await asyncio.sleep(200)
        return errors, took_s

    errors, took_s = simulate(main)
    assert sorted([*errors, *(number for each in archives for number in each.started)]) == [*range(100)]
    assert {(error.code, error.executed) for error in errors.values()} <= {(Code.RESOURCE_EXHAUSTED, False)}
    return archives, errors, took_s


@both_protocols
@pytest.mark.parametrize("route", [lambda: None, rpcfw.CallRoute], ids=["fast path", "traced"])
def test_a_stuck_server_delays_one_call_and_fails_none(scheme, route):
    (idle, _), errors, took_s = send_100(scheme, [0, 100], lambda: {"route": route()})
    assert not errors
    assert len(idle.finished) > 90
    assert took_s == pytest.approx(10, abs=0.5)


@both_protocols
def test_calls_fail_after_one_timeout_for_each_server_if_all_are_stuck(scheme):
    _, errors, took_s = send_100(scheme, [100, 100, 100])
    assert len(errors) > 70
    assert took_s == pytest.approx(30, abs=0.5)


@pytest.mark.parametrize(
    ("options", "stub_options"),
    [
        ({"balancer": ConsistentHash(by_argument("document"))}, dict),
        ({"cluster": rpcfw.ClusterOptions(routers=[FirstNode()])}, dict),
        ({}, lambda: {"route": rpcfw.CallRoute(pinned="tcp://s0:7000")}),
    ],
    ids=["hash", "router", "pinned"],
)
def test_a_call_that_belongs_to_one_server_fails_instead_of_moving(options, stub_options):
    archives, errors, took_s = send_100("tcp", [100, 100], stub_options, **options)
    assert sorted(bool(archive.started) for archive in archives) == [False, True]
    assert errors
    assert took_s == pytest.approx(10, abs=0.5)


@rpcfw.service("tests.SlowArchive")
class SlowArchive:
    def __init__(self):
        self.lock = asyncio.Lock()
        self.uploads = []

    @rpcfw.method(oneway=True)
    async def store(self, document: bytes) -> None:
        async with self.lock:
            await asyncio.sleep(0.5)

    @rpcfw.method(oneway=True)
    async def hang(self, document: bytes) -> None:
        await asyncio.sleep(100)

    async def upload(self, rows: AsyncIterator[int]) -> None:
        self.uploads.append([row async for row in rows])


def on_slow_servers(count, scenario, **options):
    archive = SlowArchive()

    async def serve(_):
        settings = limits(max_memory_bytes=4 * MIB)
        async with rpcfw.serve(archive, listen="tcp://0.0.0.0:7000", limits=settings) as server:
            await server.wait_closed()

    async def main(simulation):
        urls = [f"tcp://{simulation.host(f's{number}', serve).name}:7000" for number in range(count)]
        async with rpcfw.connect(*urls, cluster=rpcfw.ClusterOptions(), **options) as client:
            await client.ready(SlowArchive, nodes=count)
            result = await scenario(client.stub(SlowArchive))
            await asyncio.sleep(200)
        return result

    return archive, simulate(main)


@pytest.mark.parametrize(
    ("servers", "options", "waits"),
    [(1, {}, 1), (2, {}, 2), (2, {"balancer": ConsistentHash(by_argument("document"))}, 1)],
)
def test_a_call_waits_only_once_at_each_slow_server(servers, options, waits):
    async def scenario(stub):
        began = asyncio.get_running_loop().time()
        results = await asyncio.gather(*(stub.store(DOCUMENT) for _ in range(250)), return_exceptions=True)
        assert any(results)
        return asyncio.get_running_loop().time() - began

    _, took_s = on_slow_servers(servers, scenario, **options)
    assert 9.5 < took_s < 10 * waits + 0.5


def test_an_upload_is_not_resent_if_a_call_in_its_generator_finds_no_room():
    async def scenario(stub):
        async def rows():
            for number in range(100):
                await stub.hang(DOCUMENT)
                yield number

        with pytest.raises(RpcError, match="had no room"):
            await stub.with_options(timeout_s=600).upload(rows())

    archive, _ = on_slow_servers(2, scenario)
    assert archive.uploads == []
