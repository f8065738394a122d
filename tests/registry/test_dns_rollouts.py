"""Clients resolve a name again when they lose a server, at a limited rate."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

import pytest

import rpcfw
from rpcfw.registry import StaticRegistry
from rpcfw.registry.dns import DnsRegistry
from rpcfw.registry.dns.lookup import DnsAnswer
from rpcfw.testing import Host, Simulation, simulate
from tests.naming.places import QUIET, Shop
from tests.registry.test_dns import Planned


class Deployment:
    """Simulated pods behind a name with a TTL of 30 seconds."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.servers: dict[str, rpcfw.Server] = {}
        self.dns = Planned()
        self.registry = DnsRegistry("shop.test", 7000, lookup=self.dns)

    async def start(self, *names: str) -> None:
        async def main(host: Host) -> None:
            async with rpcfw.serve(Shop(host.name), listen="tcp://0.0.0.0:7000", limits=QUIET) as server:
                self.servers[host.name] = server
                await server.wait_closed()

        for name in names:
            self._simulation.host(name, main)
        await asyncio.sleep(0.1)

    def publish(self, *names: str) -> None:
        self.dns.hosts["shop.test"] = DnsAnswer(names, 30.0)


@pytest.mark.parametrize("dns_lag_s", [0.0, 0.5])
@pytest.mark.parametrize("ending", ["drain", "crash"])
def test_replacing_the_only_server_fails_no_call(ending: str, dns_lag_s: float) -> None:
    async def scenario(simulation: Simulation) -> None:
        pods = Deployment(simulation)
        await pods.start("pod0")
        pods.publish("pod0")
        async with rpcfw.connect(pods.registry) as client:
            shop = client.stub(Shop)
            assert await shop.who() == "pod0"
            for old, new in itertools.pairwise(["pod0", "pod1", "pod2"]):
                await pods.start(new)
                await asyncio.sleep(2.0)
                asyncio.get_running_loop().call_later(dns_lag_s, pods.publish, new)
                if ending == "drain":
                    await pods.servers[old].drain()
                else:
                    simulation.hosts[old].crash()
                assert await shop.who() == new
        await pods.registry.close()

    simulate(scenario, seed=1)


def test_lookups_back_off_while_a_server_is_down_and_follow_the_ttl_once_it_is_unlisted() -> None:
    async def scenario(simulation: Simulation) -> None:
        pods = Deployment(simulation)
        await pods.start("pod0", "pod1")
        pods.publish("pod0", "pod1")
        async with rpcfw.connect(pods.registry) as client:
            await client.stub(Shop).who()
            await asyncio.sleep(20.0)
            assert len(pods.dns.queried_at) == 1
            await pods.servers["pod0"].drain()
            await asyncio.sleep(60.0)
            gaps = [later - earlier for earlier, later in itertools.pairwise(pods.dns.queried_at[1:])]
            assert 1.0 <= min(gaps) < 2.0
            assert all(5.0 <= gap < 6.0 for gap in gaps[-5:])
            pods.publish("pod1")
            await asyncio.sleep(12.0)
            pods.dns.queried_at.clear()
            await asyncio.sleep(60.0)
            assert len(pods.dns.queried_at) <= 2
        await pods.registry.close()

    simulate(scenario, seed=1)


def test_a_name_without_addresses_is_resolved_again_while_a_call_waits() -> None:
    async def scenario(simulation: Simulation) -> None:
        pods = Deployment(simulation)
        await pods.start("pod0")
        asyncio.get_running_loop().call_later(0.5, pods.publish, "pod0")
        async with rpcfw.connect(pods.registry) as client:
            assert await client.stub(Shop).who() == "pod0"
        await pods.registry.close()

    simulate(scenario, seed=1)


class Failing(StaticRegistry):
    def resolve_now(self, service: str) -> None:
        raise RuntimeError("broken")


class Unrelated(StaticRegistry):
    async def resolve_now(self) -> None:
        """A method that happens to have the same name."""


@pytest.mark.parametrize(("kind", "errors"), [(StaticRegistry, 0), (Unrelated, 0), (Failing, 1)])
def test_a_registry_works_without_a_usable_resolve_now(
    kind: type[StaticRegistry], errors: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(simulation: Simulation) -> None:
        pods = Deployment(simulation)
        await pods.start("pod0", "pod1")
        async with rpcfw.connect(kind(["tcp://pod0:7000", "tcp://pod1:7000"])) as client:
            await client.stub(Shop).who()
            await pods.servers["pod0"].drain()
            await asyncio.sleep(3.0)
            assert await client.stub(Shop).who() == "pod1"

    simulate(scenario, seed=1)
    assert sum("resolve_now" in record.getMessage() for record in caplog.records) == errors


async def test_closing_ends_a_lookup_that_swallows_its_cancellation() -> None:
    started = asyncio.Event()

    class Swallowing(Planned):
        async def targets(self, name: str) -> DnsAnswer:
            started.set()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            return DnsAnswer(())

    registry = DnsRegistry("_shop._tcp.test", lookup=Swallowing())
    watching = asyncio.ensure_future(anext(registry.watch("shop.Orders"), None))
    await started.wait()
    async with asyncio.timeout(30):
        await registry.close()
    await asyncio.gather(watching, return_exceptions=True)


async def test_closing_waits_for_a_lookup_whose_last_watcher_has_left() -> None:
    started, finished = asyncio.Event(), asyncio.Event()

    class Lingering(Planned):
        async def targets(self, name: str) -> DnsAnswer:
            started.set()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            for _ in range(50):  # the next query
                await asyncio.sleep(0)
            finished.set()
            return DnsAnswer(())

    registry = DnsRegistry("_shop._tcp.test", lookup=Lingering())
    watching = asyncio.ensure_future(anext(registry.watch("shop.Orders"), None))
    await started.wait()
    watching.cancel()
    await asyncio.wait([watching])
    await registry.close()
    assert finished.is_set()
