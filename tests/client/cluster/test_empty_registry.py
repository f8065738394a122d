"""While a registry lists no servers, a client keeps those that answer."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw.registry import MemoryRegistry
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.support.harness import limits
from tests.support.virtual_time import virtual_time


@contextlib.asynccontextmanager
async def emptied(**cluster):
    """Yield a fleet and a client, after the leases of `a`, `b` and `c` have expired one by one."""
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        await fleet.harness.serve(Desk("c"), listen="mem://c", limits=limits(max_age_s=20.0))
        await fleet.enlist("c")
        client = fleet.connect(cluster=cluster)
        await client.ready(Desk, nodes=3)
        for name in "abc":
            await fleet.unlist(name)
            await asyncio.sleep(1)
        yield fleet, client


@virtual_time
async def test_servers_that_answer_are_kept_and_reconnected():
    async with emptied() as (fleet, client):
        await asyncio.sleep(100)
        assert set(await shares(client.stub(Desk), 30)) == set("abc")
        assert fleet.kinds().count(EventKind.REGISTRY) == 1
        await fleet.crash("a")
        fleet.break_link("b")
        await asyncio.sleep(1)
        assert set(await shares(client.stub(Desk), 30)) == set("bc")


@virtual_time
async def test_a_server_that_stops_after_leaving_the_registry_is_dropped_unlike_one_whose_connection_breaks():
    async with emptied() as (fleet, client):
        await fleet.servers["a"].close()
        fleet.break_link("b")
        await asyncio.sleep(1)
        assert {node.address for node in client.nodes} == {"mem://b", "mem://c"}


@pytest.mark.parametrize("outage_s", [7.5, 100])
@virtual_time
async def test_all_servers_get_time_to_register_again(outage_s):
    async with emptied() as (fleet, client):
        await asyncio.sleep(outage_s)
        await fleet.enlist("a")
        await asyncio.sleep(8)
        assert set(await shares(client.stub(Desk), 30)) == set("abc")
        await asyncio.sleep(3)
        assert set(await shares(client.stub(Desk), 30)) == {"a"}


@virtual_time
async def test_no_server_is_kept_without_a_grace_period():
    async with emptied(stale_node_grace_s=0) as (_, client):
        assert not client.nodes


@virtual_time
async def test_an_authoritative_registry_is_believed(monkeypatch):
    monkeypatch.setattr(MemoryRegistry, "authoritative", True, raising=False)
    async with emptied() as (_, client):
        assert not client.nodes


async def test_an_emptied_file_is_believed(tmp_path):
    path = tmp_path / "services.toml"
    events = asyncio.Queue()
    cluster = rpcfw.ClusterOptions(stale_node_grace_s=0.01, on_event=events.put_nowait)
    async with rpcfw.serve(Desk("a")) as server:
        path.write_text(f'[services]\n"tests.Desk" = ["{server.endpoint.address}"]')
        async with (
            rpcfw.connect(f"{path.as_uri()}?interval_s=0.01", cluster=cluster) as client,
            asyncio.timeout(30),
        ):
            await client.ready(Desk)
            path.write_text('[services]\n"tests.Desk" = []')
            while (await events.get()).kind is not EventKind.REMOVED:
                pass
            assert not client.nodes
