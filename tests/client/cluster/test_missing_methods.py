"""During a rolling upgrade, calls of a new method go to the nodes that have it."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import CallRoute, ClusterOptions, Code, Endpoint, RpcError
from rpcfw._client.cluster.events import EventKind
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.grpc import Grpc
from rpcfw.transport import MemoryTransport
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time

BOTH = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


@rpcfw.service("tests.Shop")
class Old:
    def __init__(self, port):
        self.port = port
        self.refusals = 0

    async def old(self) -> int:
        return self.port


@rpcfw.service("tests.Shop")
class New:
    def __init__(self, port):
        self.port = port
        self.refusals = 0

    async def old(self) -> int:
        return self.port

    async def new(self) -> int:
        return self.port

    async def watch(self) -> AsyncIterator[int]:
        yield self.port

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def echo(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number

    async def refuse(self) -> int:
        self.refusals += 1
        raise RpcError(Code.UNIMPLEMENTED, "not for this argument")


@rpcfw.service("tests.Other")
class Other:
    def __init__(self, port):
        pass

    async def other(self) -> None: ...


class Nodes(MemoryTransport):
    """Servers in memory, which clients reach by the port numbers 1, 2 and so on."""

    def __init__(self):
        super().__init__()
        self.servers, self.shops, self.delays_s, self.events = {}, {}, {}, []

    async def connect(self, endpoint, receiver):
        await asyncio.sleep(self.delays_s.get(endpoint.port, 0))
        return await super().connect(Endpoint("mem", str(endpoint.port)), receiver)

    async def deploy(self, port, version):
        if port in self.servers:
            await self.servers[port].drain()
        shop = self.shops[port] = version(port)
        self.servers[port] = await rpcfw.serve(
            shop, listen=f"mem://{port}", transports={"mem": self}, limits=QUIET, protocols=[Grpc()]
        ).start()


@contextlib.asynccontextmanager
async def cluster(scheme, *versions, **options):
    nodes = Nodes()
    for port, version in enumerate(versions, 1):
        await nodes.deploy(port, version)
    try:
        async with rpcfw.connect(
            *(f"{scheme}://127.0.0.1:{port}" for port in nodes.servers),
            transports={"tcp": nodes},
            balancer=RoundRobin(),
            retry=None,
            cluster=ClusterOptions(on_event=nodes.events.append, **options),
        ) as client:
            yield nodes, client.stub(New)
            assert not any(node.in_flight for node in client.nodes)
    finally:
        for server in nodes.servers.values():
            await server.close()


async def numbers():
    yield 1
    yield 2


async def listed(items):
    return [item async for item in items]


@BOTH
@virtual_time
async def test_a_new_method_is_balanced_over_the_new_nodes_without_tripping_breakers(scheme):
    strict = {"breaker": lambda: ConsecutiveFailures(1), "is_failure": lambda error: True}
    async with cluster(scheme, Old, New, Other, New, Old, **strict) as (nodes, stub):
        assert set(await asyncio.gather(*(stub.new() for _ in range(30)))) <= {2, 4}
        assert {await stub.new() for _ in range(30)} == {2, 4}
        assert {port for _ in range(30) for port in await listed(stub.watch())} == {2, 4}
        assert {await stub.old() for _ in range(30)} == {1, 2, 4, 5}
        assert {event.kind for event in nodes.events} == {EventKind.ADDED, EventKind.UP}


@BOTH
@pytest.mark.parametrize("call", [lambda stub: stub.new(), lambda stub: listed(stub.watch())])
@virtual_time
async def test_the_call_fails_without_waiting_if_no_reachable_node_has_the_method(scheme, call):
    async with cluster(scheme, Old, Old, New) as (nodes, stub):
        await nodes.servers[3].close()
        for _ in range(3):
            with pytest.raises(RpcError, match="method") as raised:
                await asyncio.wait_for(call(stub), 0.001)
            assert (raised.value.code, raised.value.executed) == (Code.UNIMPLEMENTED, False)


@BOTH
@virtual_time
async def test_the_call_waits_for_a_node_that_is_still_connecting(scheme):
    async with cluster(scheme, Old, New) as (nodes, stub):
        nodes.delays_s[2] = 0.5
        assert await asyncio.gather(stub.new(), listed(stub.watch())) == [2, [2]]


@BOTH
@virtual_time
async def test_upgrades_and_rollbacks_are_noticed(scheme):
    async with cluster(scheme, Old, New) as (nodes, stub):
        for version, ports in (Old, {2}), (New, {1, 2}), (Old, {2}):
            await nodes.deploy(1, version)
            await asyncio.sleep(2)
            assert {port for _ in range(8) for port in await listed(stub.watch())} == ports


@virtual_time
async def test_native_request_streams_arrive_whole():
    async with cluster("tcp", Old, Old, New) as (_, stub):
        for _ in range(4):
            assert await stub.total(numbers()) == 3
            assert await listed(stub.echo(numbers())) == [1, 2]


@pytest.mark.parametrize(
    ("call", "whole"),
    [(lambda stub: stub.total(numbers()), "3"), (lambda stub: listed(stub.echo(numbers())), "[1, 2]")],
)
@virtual_time
async def test_a_consumed_grpc_request_stream_is_not_resent_and_later_calls_avoid_the_node(call, whole):
    outcomes = Counter()
    async with cluster("grpc", Old, New) as (_, stub):
        for _ in range(10):
            try:
                outcomes[str(await call(stub))] += 1
            except RpcError as error:
                outcomes[error.code] += 1
    assert outcomes == {whole: 9, Code.UNIMPLEMENTED: 1}


@BOTH
@virtual_time
async def test_an_error_from_the_request_stream_does_not_resend_its_remainder(scheme):
    async def failing():
        yield 1
        raise RpcError(Code.UNIMPLEMENTED, "from another service", executed=False)

    async with cluster(scheme, New, New) as (_, stub):
        with pytest.raises(RpcError, match="from another service"):
            await stub.total(failing())


@BOTH
@virtual_time
async def test_a_handler_that_raises_unimplemented_runs_once(scheme):
    async with cluster(scheme, New, New) as (nodes, stub):
        for _ in range(4):
            with pytest.raises(RpcError, match="not for this argument"):
                await stub.refuse()
        assert sum(shop.refusals for shop in nodes.shops.values()) == 4


@BOTH
@virtual_time
async def test_pins_and_routers_are_not_overridden(scheme):
    class FirstOnly:
        def route(self, nodes, call):
            return [node for node in nodes if node.endpoint.port == 1]

    for routers, route in ([FirstOnly()], CallRoute()), ([], CallRoute(pinned=f"{scheme}://127.0.0.1:1")):
        async with cluster(scheme, Old, New, routers=routers) as (_, stub):
            with pytest.raises(RpcError) as raised:
                await rpcfw.with_options(stub, route=route).new()
            assert raised.value.code is Code.UNIMPLEMENTED


@BOTH
@virtual_time
async def test_a_node_is_tried_once_for_a_missing_method_even_if_another_node_goes_down(scheme):
    async def notes_about_missing_methods(stub):
        route = CallRoute()
        for _ in range(6):
            route.tried.clear()
            assert await rpcfw.with_options(stub, route=route).new() == 3
        return sorted(note.what for note in route.notes if "lacks" in note.what)

    async with cluster(scheme, Old, Old, New) as (nodes, stub):
        expected = [f"{scheme}://127.0.0.1:{port} lacks tests.Shop/new" for port in (1, 2)]
        assert await notes_about_missing_methods(stub) == expected
        await nodes.servers[1].close()
        await asyncio.sleep(1)
        assert await notes_about_missing_methods(stub) == []
