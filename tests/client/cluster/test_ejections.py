"""When a client ejects a node, and when the node returns."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw.balancer import RoundRobin
from rpcfw.detector import OutlierRules
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.listing import Listing, entry
from tests.client.cluster.simulated import Named, on_client, start, url
from tests.support.virtual_time import turns, virtual_time


@contextlib.asynccontextmanager
async def ejected(names, among, *, instance="1", grace_s=0, **rules):
    """Yield a fleet, its registry and a stub, after each of `names` was ejected and has recovered."""
    async with Fleet() as fleet:
        await fleet.start(*among)
        registry = Listing()
        registry.publish(*(entry(name, instance=instance) for name in among))
        outlier = OutlierRules(consecutive=1, ejection_s=5, **rules)
        stub = registry.connect(fleet, outlier=outlier, stale_node_grace_s=grace_s).stub(Desk)
        for name in names:
            fleet.desks[name].fails = True
            with pytest.raises(rpcfw.RpcError, match="does badly"):
                await rpcfw.with_options(stub, route=rpcfw.CallRoute(pinned=f"mem://{name}")).who()
            fleet.desks[name].fails = False
            await asyncio.sleep(0.1)
        assert len(events_of(fleet, EventKind.EJECTED)) == len(names)
        yield fleet, registry, stub


def events_of(fleet, kind):
    return [event for event in fleet.events if event.kind is kind]


async def answering(stub):
    """Return the names of the servers that receive calls."""
    return "".join(sorted(await shares(stub, 8)))


@virtual_time
async def test_an_ejection_and_a_grace_period_each_end_on_time_in_an_idle_client():
    async with ejected("a", among="abc", grace_s=2) as (fleet, registry, _):
        registry.publish(*(entry(name, instance="1") for name in "ab"))
        await asyncio.sleep(6)
        began, removed, returned = fleet.events[-3:]
        assert (removed.kind, removed.reason) == (EventKind.REMOVED, "no longer listed in the registry")
        assert removed.at - began.at == pytest.approx(0.1 + 2)
        assert returned.kind is EventKind.RETURNED
        assert returned.at - began.at == pytest.approx(5)


@virtual_time
async def test_the_beginning_and_the_end_of_panic_mode_are_each_reported_once():
    async with ejected("ab", among="abc", max_ejected=1) as (fleet, _, stub):
        assert await answering(stub) == "abc"
        await asyncio.sleep(6)
        assert [event.reason for event in events_of(fleet, EventKind.PANIC)] == [
            "too many nodes are ejected: sending calls to all nodes",
            "ejected nodes are excluded again",
        ]


@pytest.mark.parametrize(
    ("before", "after", "expected"), [("1", "2", "ab"), ("1", "1", "b"), ("", "1", "b"), ("1", "", "b")]
)
@virtual_time
async def test_a_new_registration_only_ends_an_ejection_if_it_has_another_instance_id(
    before, after, expected
):
    async with ejected("a", among="ab", instance=before) as (_, registry, stub):
        registry.publish(entry("a?zone=eu", instance=after), entry("b", instance=before))
        await asyncio.sleep(0.1)
        assert await answering(stub) == expected


@virtual_time
async def test_a_restarted_server_does_not_serve_out_the_ejection_of_its_predecessor():
    async with ejected("a", among="abc") as (fleet, _, stub):
        await fleet.crash("a")
        await fleet.start("a")
        await asyncio.sleep(1)
        assert await answering(stub) == "abc"
        fleet.desks["b"].fails = True
        with pytest.raises(rpcfw.RpcError, match="does badly"):
            await answering(stub)
        assert await answering(stub) == "ac", "`a` no longer counts toward `max_ejected`"


@virtual_time
async def test_an_ejection_ends_early_if_removing_a_node_would_exceed_max_ejected():
    async with ejected("ab", among="abcd", panic=0) as (_, registry, stub):
        assert await answering(stub) == "cd"
        registry.publish(*(entry(name, instance="1") for name in "abc"))
        await asyncio.sleep(0.1)
        assert await answering(stub) == "ac"


@virtual_time
async def test_ejected_nodes_return_although_another_server_has_restarted():
    async with ejected("ab", among="abcd") as (fleet, _, stub):
        await fleet.crash("d")
        await fleet.start("d")
        await asyncio.sleep(6)
        assert await answering(stub) == "abcd"


async def test_a_slow_node_is_ejected_although_none_of_its_calls_fail(simulation):
    for name, latency_s in (("a", 0.001), ("b", 0.001), ("slow", 0.01)):
        await start(simulation, name, latency_s)
    cluster = rpcfw.ClusterOptions(outlier=OutlierRules(slow_factor=5, interval_s=2))

    async def program():
        urls = url("a"), url("b"), url("slow")
        async with rpcfw.connect(*urls, balancer=RoundRobin(), cluster=cluster) as client:
            stub = client.stub(Named)
            assert "slow" in [await stub.name() for _ in range(75)]
            await asyncio.sleep(2)
            return {await stub.name() for _ in range(6)}

    assert await on_client(simulation, program) == {"a", "b"}


@virtual_time
async def test_a_new_client_does_not_catch_up_on_the_intervals_before_it_started():
    await asyncio.sleep(1000 * OutlierRules().interval_s)
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        began = turns()
        await fleet.connect().stub(Desk).who()
        await asyncio.sleep(0.1)
        assert turns() - began < 200
