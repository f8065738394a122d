"""How long a new client waits for its nodes, and where its first calls go. All times are virtual."""

import asyncio
import functools
from collections import Counter

import pytest

import rpcfw
from rpcfw.balancer import IpHash, RoundRobin, SmoothWeighted
from rpcfw.router import ByTag, PreferZone
from rpcfw.testing import simulate
from tests.client.cluster.simulated import (
    CLIENT,
    Named,
    assert_shares,
    compute,
    on_client,
    start,
    start_three,
    url,
)


async def one_call(*urls, **options):
    async with rpcfw.connect(*urls, **{"timeout_s": 30, **options}) as client:
        return await client.stub(Named).name()


def first_call(simulation, *urls, **options):
    return on_client(simulation, functools.partial(one_call, *urls, **options))


@pytest.mark.parametrize(
    ("other", "options", "expected_s"),
    [
        ("healthy", {}, 0),
        ("refusing", {}, 0),
        ("silent", {}, 0.1),
        ("silent", {"timeout_s": 0.08}, 0.04),
        ("silent", {"cluster": rpcfw.ClusterOptions(first_call_wait_s=0.5)}, 0.5),
        ("silent", {"cluster": rpcfw.ClusterOptions(first_call_wait_s=0)}, 0),
    ],
)
def test_a_first_call_only_waits_for_a_node_that_may_still_connect(other, options, expected_s):
    async def scenario(simulation):
        await start(simulation, "a", 0.0001)
        await start(simulation, "b", 0.0001)
        if other == "silent":
            simulation.partition(CLIENT, "b")
        began_s = simulation.elapsed_s
        await first_call(simulation, url("a"), "tcp://b:1" if other == "refusing" else url("b"), **options)
        return simulation.elapsed_s - began_s

    assert simulate(scenario, 1) == pytest.approx(expected_s, abs=0.005)


@pytest.mark.parametrize(("wait_s", "expected"), [(0.1, "near"), (1, "far")])
def test_the_wait_can_be_extended_for_distant_nodes(wait_s, expected):
    async def scenario(simulation):
        await start(simulation, "near")
        await start(simulation, "far", 0.08)
        cluster = rpcfw.ClusterOptions(routers=[PreferZone("eu")], first_call_wait_s=wait_s)
        return await first_call(simulation, url("near"), url("far", "zone=eu"), cluster=cluster)

    assert simulate(scenario, 1) == expected


def test_a_call_that_the_routers_would_reject_waits_for_the_connecting_nodes():
    async def scenario(simulation):
        await start(simulation, "near")
        await start(simulation, "far", 0.08)
        cluster = rpcfw.ClusterOptions(routers=[ByTag()])
        return await first_call(simulation, url("near", "tag=beta"), url("far"), cluster=cluster)

    assert simulate(scenario, 1) == "far"


def test_a_node_with_weight_0_does_not_limit_the_wait_and_health_costs_no_round_trip():
    async def scenario(simulation):
        await start(simulation, "near")
        await start(simulation, "far", 0.1)
        began_s = simulation.elapsed_s
        assert await first_call(simulation, url("near", "weight=0"), url("far")) == "far"
        return round((simulation.elapsed_s - began_s) / 0.2)

    assert simulate(scenario, 1) == 3  # TCP, the handshake and the call


def test_a_node_with_weight_0_does_not_prolong_the_wait_once_another_is_ready():
    async def scenario(simulation):
        await start(simulation, "idle", 0.0001)
        await start(simulation, "a", 0.0005)
        await start(simulation, "silent")
        simulation.partition(CLIENT, "silent")
        began_s = simulation.elapsed_s
        assert await first_call(simulation, url("idle", "weight=0"), url("a"), url("silent")) == "a"
        return simulation.elapsed_s - began_s

    assert simulate(scenario, 1) == pytest.approx(0.1, abs=0.01)


def test_a_computation_does_not_use_up_the_wait():
    async def scenario(simulation):
        await start(simulation, "near")
        await start(simulation, "far", 0.01)

        async def program():
            cluster = rpcfw.ClusterOptions(routers=[PreferZone("eu")])
            call = asyncio.create_task(one_call(url("near"), url("far", "zone=eu"), cluster=cluster))
            await asyncio.sleep(0.01)
            await compute(simulation, 0.5)
            return await call

        return await on_client(simulation, program)

    assert simulate(scenario, 1) == "far"


async def no_database():
    return False


def test_a_server_that_is_not_ready_gets_no_first_call(caplog):
    async def scenario(simulation):
        await start(simulation, "broken", readiness=[no_database])
        await start(simulation, "good", 0.08)
        return await first_call(simulation, url("broken"), url("good"))

    assert simulate(scenario, 1) == "good"
    assert "no_database" in caplog.text


def test_a_server_that_is_not_ready_gets_no_call_when_it_joins(caplog):
    async def scenario(simulation):
        await start(simulation, "good")
        simulation.host("broken")

        async def program():
            async with rpcfw.connect(url("broken"), url("good"), balancer=RoundRobin()) as client:
                names = {await client.stub(Named).name() for _ in range(600)}
                assert all(node.peer.up for node in client.nodes)
                return names

        calls = on_client(simulation, program)
        await asyncio.sleep(0.05)
        await start(simulation, "broken", 0.02, readiness=[no_database])
        return await calls

    assert simulate(scenario, 1) == {"good"}
    assert "no_database" in caplog.text


@pytest.mark.parametrize("fault", ["blocks", "crashes"])
def test_a_server_can_fail_between_its_handshake_and_its_first_heartbeat(fault, monkeypatch):
    # Omitting the ping that accompanies the handshake widens the gap between the two answers.
    monkeypatch.setattr("rpcfw._protocols.native.client.connection.frame", lambda *_: b"")

    async def scenario(simulation):
        await start(simulation, "a", 0.01)
        events = []
        call = first_call(simulation, url("a"), cluster=rpcfw.ClusterOptions(on_event=events.append))
        await asyncio.sleep(0.035)
        if fault == "blocks":
            simulation.pause("a")
            await asyncio.sleep(3)  # longer than `wait_s`
            simulation.resume("a")
        else:
            await simulation.crash("a")
            await simulation.restart("a")
        assert await call == "a"
        return [event.kind.name for event in events[1:3]]

    assert simulate(scenario, 1) == (["UP", "STALLED"] if fault == "blocks" else ["DOWN", "UP"])


@pytest.mark.parametrize("policy", [RoundRobin, SmoothWeighted])
def test_the_seed_determines_where_rotations_start_even_if_clients_share_a_balancer(policy):
    def first_calls(seed):
        shared = policy()

        async def scenario(simulation):
            urls = await start_three(simulation)
            return [await first_call(simulation, *urls, balancer=shared) for _ in range(20)]

        return simulate(scenario, seed)

    names = first_calls(1)
    assert set(names) == set("abc")
    assert first_calls(1) == names != first_calls(2)


def test_the_clients_of_one_host_share_a_server_with_ip_hash():
    async def scenario(simulation):
        urls = await start_three(simulation)

        async def program():
            return {await one_call(*urls, balancer=IpHash()) for _ in range(3)}

        return [await simulation.host(f"host{number}").call(program) for number in range(12)]

    homes = simulate(scenario, 1)
    assert {len(home) for home in homes} == {1}
    assert set.union(*homes) == set("abc")


def test_the_default_balancer_follows_the_weights_if_calls_are_rare():
    weights = {"a": 5, "b": 15, "c": 80}

    async def scenario(simulation):
        await start_three(simulation)
        async with rpcfw.connect(
            *(url(name, f"weight={weight}") for name, weight in weights.items())
        ) as client:
            return Counter([await asyncio.sleep(4, await client.stub(Named).name()) for _ in range(100)])

    assert_shares(simulate(scenario, 1), weights)
