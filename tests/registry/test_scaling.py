"""The cost of registering through one registry object is linear in the number of servers."""

from __future__ import annotations

import asyncio
import contextlib
import cProfile
import uuid
from unittest.mock import Mock

import pytest

from rpcfw import naming
from rpcfw.registry import MemoryRegistry, Registration, Registry, open_registry
from rpcfw.registry.etcd import watch as etcd_watch
from rpcfw.registry.zeroconf import ZeroconfRegistry
from rpcfw.testing import Simulation, simulate
from rpcfw.testing._loop.virtual_clock import VirtualClock
from rpcfw.testing._registry.places import ORDERS, registration
from tests.naming.places import SimulatedPlace
from tests.registry.servers import Etcd, Redis, owned


def entries(count: int) -> list[Registration]:
    return [registration(10_000 + number) for number in range(count)]


async def calls_to_register(registry: Registry, count: int) -> int:
    """Count the function calls in this thread for registering servers one by one and removing them again."""
    with cProfile.Profile() as profile:
        async with contextlib.AsyncExitStack() as stack:
            for entry in entries(count):
                await stack.enter_async_context(registry.register(entry))
    return sum(function.callcount for function in profile.getstats())


async def assert_linear(registry: Registry, few: int = 100, factor: int = 10) -> None:
    await calls_to_register(registry, 1)  # connects and imports
    base, cost = await calls_to_register(registry, few), await calls_to_register(registry, few * factor)
    await registry.close()
    assert cost < base * factor * 1.5


async def test_a_watched_registry_in_memory() -> None:
    registry = MemoryRegistry()
    async with contextlib.aclosing(registry.watch(ORDERS)) as snapshots:
        await anext(snapshots)
        await assert_linear(registry)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, pytest.param(3, marks=pytest.mark.long)])
def test_the_builtin_registry_including_its_servers(members: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        place = SimulatedPlace(simulation, members, replicated=members > 1)
        await place.ready()
        await assert_linear(naming.NamingRegistry([f"tcp://{name}:7400" for name in place.names]), few=32)

    simulate(scenario, seed=1)


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Redis, Etcd])
async def test_a_registry_in_a_store(kind: type[Redis | Etcd]) -> None:
    with owned(kind()) as server:
        await server.start()
        url = f"{kind.__name__.lower()}://127.0.0.1:{server.port}?lease_s=3600&timeout_s=60"
        await assert_linear(open_registry(url), few=30)


@pytest.mark.long
async def test_zeroconf() -> None:
    await assert_linear(open_registry(f"zeroconf://?group={uuid.uuid4().hex}&ttl_s=120&timeout_s=60"), few=30)


@pytest.mark.integration
async def test_an_etcd_watcher_gets_one_snapshot_for_a_burst_of_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(etcd_watch, "_GAP_S", 3600.0)
    monkeypatch.setattr(etcd_watch, "CHECK_S", 3600.0)
    with owned(Etcd()) as server:
        await server.start()
        registry = open_registry(f"etcd://127.0.0.1:{server.port}?lease_s=3600&timeout_s=60")
        snapshots = registry.watch(ORDERS)
        assert await anext(snapshots) == frozenset()
        following = asyncio.ensure_future(anext(snapshots))
        async with contextlib.AsyncExitStack() as stack:
            for entry in entries(20):
                await stack.enter_async_context(registry.register(entry))
            assert not following.done()
            monkeypatch.setattr(etcd_watch, "_GAP_S", 0.0)
            await stack.enter_async_context(registry.register(registration(7001)))
            assert await following
        await registry.close()
        await snapshots.aclose()


async def test_zeroconf_scans_its_cache_once_for_a_burst_of_packets(
    virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry, next_expiry = ZeroconfRegistry(), Mock(return_value=None)
    monkeypatch.setattr(registry._cache, "next_expiry", next_expiry)
    expiring = asyncio.create_task(registry._discovery._expire_until(asyncio.get_running_loop().time() + 1.0))
    for _ in range(100):
        await asyncio.sleep(0)
        registry._received({})
    await expiring
    assert next_expiry.call_count <= 3


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Redis, Etcd])
async def test_a_watcher_does_not_parse_unchanged_entries_again(kind):
    with owned(kind()) as server:
        await server.start()
        registry = open_registry(
            f"{kind.__name__.lower()}://127.0.0.1:{server.port}?lease_s=3600&timeout_s=60"
        )
        async with (
            registry.register(registration(1)),
            contextlib.aclosing(registry.watch(ORDERS)) as snapshots,
        ):
            (first,) = await anext(snapshots)
            async with registry.register(registration(2)):
                assert any(entry is first for entry in await anext(snapshots))
        await registry.close()


@pytest.mark.integration
async def test_etcd_lists_the_services_of_several_pages(monkeypatch):
    monkeypatch.setattr("rpcfw.registry.etcd.MAX_KEYS", 2)
    with owned(Etcd()) as server:
        await server.start()
        registry = open_registry(f"etcd://127.0.0.1:{server.port}?lease_s=3600&timeout_s=60")
        async with contextlib.AsyncExitStack() as stack:
            for service in "abcde":
                await stack.enter_async_context(registry.register(registration(service=service)))
            assert await registry.services() == set("abcde")
        await registry.close()
