"""A client caches its routing decisions until a registration or a server changes."""

import asyncio

import pytest

import rpcfw
from rpcfw import Endpoint
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.grpc import Grpc
from rpcfw.health import Status
from rpcfw.registry import Registration
from rpcfw.router import ByTag
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.listing import Listing, entry
from tests.client.cluster.test_missing_methods import New, Nodes, Old, cluster, listed
from tests.config.rules.fleet import Store
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_a_new_tag_applies_while_the_breaker_of_another_node_is_open():
    async with Fleet() as fleet:
        await fleet.start("a", "b", "failing")
        fleet.desks["failing"].fails = True
        registry = Listing()
        registry.publish(entry("a"), entry("b"), entry("failing"))
        client = registry.connect(fleet, routers=[ByTag()], breaker=lambda: ConsecutiveFailures(1))
        stub = client.stub(Desk)
        with pytest.raises(rpcfw.RpcError, match="does badly"):
            await shares(stub, 3)
        assert set(await shares(stub, 4)) == {"a", "b"}
        registry.publish(entry("a"), entry("b?tag=beta"), entry("failing"))
        await asyncio.sleep(0.1)
        assert set(await shares(stub, 4)) == {"a"}


@virtual_time
async def test_a_traffic_rule_applies_to_new_labels_and_new_nodes():
    store, registry = Store(), Listing()
    route = {"route": {"all": {"labels": {"pool": "blue"}}}}
    store.document = {"rpcfw": {"rules": {"services": {"tests.Desk": route}}}}
    async with Fleet() as fleet:
        await fleet.start("a", "b", "c")
        options = {"transports": fleet.harness.transports, "balancer": RoundRobin()}
        async with rpcfw.connect(registry, rules=TrafficRules(store), **options) as client:
            for listed_urls, expected in (
                (["a?pool=blue", "b"], {"a"}),
                (["a", "b?pool=blue", "c?pool=blue"], {"b", "c"}),
            ):
                registry.publish(*map(entry, listed_urls))
                await asyncio.sleep(0.1)
                assert set(await shares(client.stub(Desk), 4)) == expected


@pytest.mark.parametrize("leaves_the_registry", [False, True])
@virtual_time
async def test_an_upgraded_grpc_server_receives_the_method_that_its_predecessor_lacked(leaves_the_registry):
    nodes, registry = Nodes(), Listing()
    entries = [Registration("tests.Shop", Endpoint.parse(f"grpc://127.0.0.1:{port}")) for port in (1, 2)]
    registry.publish(*entries)
    await nodes.deploy(1, Old)
    await nodes.deploy(2, New)
    options = rpcfw.ClusterOptions(stale_node_grace_s=0)
    async with rpcfw.connect(
        registry, transports={"tcp": nodes}, balancer=RoundRobin(), cluster=options
    ) as client:

        async def answering():
            return {port for _ in range(4) for port in await listed(client.stub(New).watch())}

        assert await answering() == {2}
        if leaves_the_registry:
            registry.publish(entries[1])
            await asyncio.sleep(0.1)
        await nodes.deploy(1, New)
        registry.publish(*entries)
        await asyncio.sleep(2)
        assert await answering() == {1, 2}
    for server in nodes.servers.values():
        await server.close()


@virtual_time
async def test_a_new_instance_behind_a_grpc_proxy_receives_the_method_that_its_predecessor_lacked():
    nodes, registry = Nodes(), Listing()
    is_upgraded = False

    def proxy(inner):
        def handle(call):
            if not is_upgraded:
                raise rpcfw.RpcError(rpcfw.Code.UNIMPLEMENTED, "unknown method", executed=False)
            return inner(call)

        return handle

    async def answering(instance):
        registry.publish(
            Registration("tests.Shop", Endpoint.parse("grpc://127.0.0.1:1"), instance=instance),
            Registration("tests.Shop", Endpoint.parse("grpc://127.0.0.1:2")),
        )
        await asyncio.sleep(0.1)
        return {port for _ in range(4) for port in await listed(stub.watch())}

    options = {"transports": {"mem": nodes}, "protocols": [Grpc()]}
    async with (
        rpcfw.serve(New(1), listen="mem://1", middleware=[proxy], **options),
        rpcfw.serve(New(2), listen="mem://2", **options),
        rpcfw.connect(registry, transports={"tcp": nodes}, balancer=RoundRobin()) as client,
    ):
        stub = client.stub(New)
        assert await answering("old") == {2}
        is_upgraded = True
        assert await answering("new") == {1, 2}


@virtual_time
async def test_a_server_is_still_known_to_lack_a_method_after_its_health_has_changed():
    async with cluster("tcp", Old, New) as (nodes, stub):
        assert [await stub.new() for _ in range(2)] == [2, 2]
        for status in Status.NOT_SERVING, Status.SERVING:
            nodes.servers[1].health.set("tests.Shop", status)
            await asyncio.sleep(4)
        for _ in range(2):
            route = rpcfw.CallRoute()
            await rpcfw.with_options(stub, route=route).new()
            assert route.tried == ["tcp://127.0.0.1:2"]
