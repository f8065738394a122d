"""A client with a subset still finds the nodes that its routers need, and replaces those that are down."""

import asyncio
from collections import Counter

import pytest

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw._client.cluster.membership import MAX_REPLACED
from rpcfw.balancer import ConsistentHash, IpHash, RoundRobin, by_metadata
from rpcfw.health import Status
from rpcfw.router import ByTag, ByVersion, Canary, PreferZone, Sticky, Subset
from tests.balancer.nodes import PLAIN, FakeNode
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.simulated import assert_shares
from tests.support.virtual_time import virtual_time

NAMES = [f"n{number}" for number in range(12)]


class OnlyGpu:
    def route(self, nodes, call):
        return [node for node in nodes if "gpu" in node.labels]

    def group_of(self, labels, version):
        return "gpu" in labels


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("router", "labels"),
    [
        (ByTag(label="lane"), {"lane": "beta"}),
        (PreferZone("eu", min_share=0), {"zone": "eu"}),
        (ByVersion("2"), {"version": "2.1"}),
        (ByVersion(metadata="version"), {"version": "2.1"}),
        (Canary({"2.1": 1}), {"version": "2.1"}),
        (OnlyGpu(), {"gpu": "yes"}),
    ],
)
@virtual_time
async def test_a_router_finds_its_only_node(router, labels):
    async with Fleet() as fleet:
        await fleet.open(*NAMES)
        await fleet.start("special")
        await fleet.enlist("special", **labels)
        for _ in range(5):
            client = fleet.connect(cluster={"subset": 2, "routers": [router]})
            stub = rpcfw.with_options(client.stub(Desk), metadata={"tag": "beta", "version": "2"})
            assert await stub.who() == "special"
            assert len(client.nodes) == 3


@pytest.mark.parametrize(
    ("local", "min_nodes", "stays"), [(2, 1, False), (6, 1, True), (6, 5, True), (6, 7, False)]
)
@virtual_time
async def test_zones_are_compared_by_their_real_sizes(local, min_nodes, stays):
    async with Fleet() as fleet:
        await fleet.start(*NAMES)
        await fleet.enlist(*NAMES[:local], zone="eu")
        await fleet.enlist(*NAMES[local:], zone="us")
        client = fleet.connect(cluster={"subset": 2, "routers": [PreferZone("eu", min_nodes=min_nodes)]})
        assert (set(await shares(client.stub(Desk), 8)) <= set(NAMES[:local])) == stays


def test_a_zone_that_is_too_small_only_gets_its_share():
    near, far = FakeNode("near", labels={"zone": "eu"}), FakeNode("far", labels={"zone": "us"})
    far.represents = 10
    counts = Counter(near in PreferZone("eu").route([near, far], PLAIN) for _ in range(1000))
    assert_shares(counts, {True: 1, False: 9})


@pytest.mark.parametrize("others", ["weight 0", "down"])
@virtual_time
async def test_a_first_call_finds_the_only_usable_node(others):
    async with Fleet() as fleet:
        if others == "weight 0":
            await fleet.start(*NAMES)
        await fleet.enlist(*NAMES, weight="0" if others == "weight 0" else "100")
        await fleet.open("usable")
        for _ in range(5):
            assert await fleet.connect(cluster={"subset": 2}).stub(Desk).who() == "usable"


@pytest.mark.parametrize("fault", ["crash", "unhealthy"])
@virtual_time
async def test_nodes_are_replaced_until_they_recover(fault):
    async with Fleet() as fleet:
        await fleet.open(*NAMES)
        client = fleet.connect(cluster={"subset": 3})
        original = set(await shares(client.stub(Desk), 30))
        for name in original:
            if fault == "crash":
                await fleet.crash(name)
            else:
                fleet.servers[name].health.set("tests.Desk", Status.NOT_SERVING)
        await asyncio.sleep(5)
        assert len(set(await shares(client.stub(Desk), 30)) - original) == 3

        for name in original:
            if fault == "crash":
                await fleet.start(name)
            fleet.servers[name].health.set("tests.Desk", Status.SERVING)
        await asyncio.sleep(20)
        assert set(await shares(client.stub(Desk), 30)) == original
        assert len(client.nodes) == 3


@virtual_time
async def test_an_outage_does_not_make_a_client_connect_to_the_whole_fleet():
    async with Fleet() as fleet:
        await fleet.enlist(*(f"dead{number}" for number in range(3 * MAX_REPLACED)))
        client = fleet.connect(cluster={"subset": 3})
        client.watch(Desk)
        await asyncio.sleep(2)
        assert len(client.nodes) == 3 + MAX_REPLACED


@pytest.mark.parametrize("balancer", [ConsistentHash(by_metadata("user")), IpHash()])
@pytest.mark.parametrize("cluster", [{"subset": 2}, {"routers": [PreferZone("eu"), Subset("client-7", 2)]}])
def test_hashing_within_a_subset_is_rejected(balancer, cluster):
    with pytest.raises(ValueError, match=f"{type(balancer).__name__} cannot be combined with a subset"):
        rpcfw.connect("mem://a", "mem://b", balancer=balancer, cluster=rpcfw.ClusterOptions(**cluster))


@pytest.mark.parametrize(
    ("balancer", "cluster"),
    [
        (ConsistentHash(by_metadata("user")), {"routers": [PreferZone("eu")]}),
        (RoundRobin(), {"subset": 2, "routers": [Sticky(by_metadata("user"))]}),
    ],
    ids=["hashing without a subset", "a subset with Sticky"],
)
@virtual_time
async def test_both_alternatives_to_hashing_within_a_subset_keep_a_key_on_one_node(balancer, cluster):
    async with Fleet() as fleet:
        await fleet.open("a", "b", "c")
        stub = fleet.connect(balancer=balancer, cluster=cluster).stub(Desk)
        assert len(await shares(stub.with_options(metadata={"user": "ada"}), 6)) == 1


@virtual_time
async def test_a_zone_becomes_too_small_if_servers_outside_the_subset_leave():
    local = set(NAMES[:6])
    async with Fleet() as fleet:
        await fleet.start(*NAMES)
        await fleet.enlist(*NAMES[:6], zone="eu")
        await fleet.enlist(*NAMES[6:], zone="us")
        stub = fleet.connect(cluster={"subset": 2, "routers": [PreferZone("eu", min_nodes=5)]}).stub(Desk)
        used = set(await shares(stub, 8))
        assert used < local
        await fleet.unlist(*sorted(local - used))
        await asyncio.sleep(0.1)
        assert set(await shares(stub, 8)) - local


@virtual_time
async def test_a_dropped_replacement_is_reported_as_outside_the_subset():
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        name = await fleet.connect(cluster={"subset": 1, "stale_node_grace_s": 0}).stub(Desk).who()
        await fleet.crash(name)
        await asyncio.sleep(1)
        await fleet.start(name)
        await asyncio.sleep(1)
        removals = [event.reason for event in fleet.events if event.kind is EventKind.REMOVED]
        assert removals == ["no longer in the subset"]
