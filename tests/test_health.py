"""rpcfw.Health, served by every server: asked, watched, set, and over at the drain."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw._protocols.native.client.channel import Channel
from rpcfw.generic import services_of
from rpcfw.grpc import Grpc
from rpcfw.health import MAX_WATCHES, Health, Status
from rpcfw.middleware import Bulkhead, ConcurrencyLimit
from tests.protocols.grpc.raw import Peer
from tests.support.harness import Harness, limits, until
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("shop.Orders")
class Orders:
    async def get(self) -> int:
        return 1


@rpcfw.service("shop.Stock")
class Stock:
    async def left(self) -> int:
        return 3


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    harness = Harness("mem")
    yield harness
    await harness.close()


async def watching(health: Health, service: str) -> tuple[AsyncIterator[Status], list[Status]]:
    """Return a watch and its initial statuses."""
    items = health.watch(service)
    return items, [await anext(items)]


async def test_every_server_reports_per_service_and_overall_health(harness: Harness) -> None:
    server = await harness.serve(Orders(), Stock())
    health = harness.connect(server).stub(Health)
    assert await health.check() is Status.SERVING
    server.health.set("shop.Stock", Status.NOT_SERVING)
    assert await health.check("shop.Stock") is Status.NOT_SERVING
    assert await health.check("shop.Orders") is Status.SERVING
    assert await health.check() is Status.NOT_SERVING
    server.health.set("", Status.SERVING)
    assert await health.check() is Status.SERVING


async def test_a_server_without_services_is_healthy(harness: Harness) -> None:
    server = await harness.serve()
    assert await harness.connect(server).stub(Health).check() is Status.SERVING


async def test_an_unknown_service_error_lists_the_known_services(harness: Harness) -> None:
    server = await harness.serve(Orders(), Stock())
    with pytest.raises(
        rpcfw.RpcError, match=r"unknown service 'shop\.Tea'; available services: shop\.Orders, shop\.Stock"
    ):
        await harness.connect(server).stub(Health).check("shop.Tea")
    with pytest.raises(rpcfw.RpcError) as caught:
        await harness.connect(server).stub(Health).check("rpcfw.Health")
    assert caught.value.code is rpcfw.Code.NOT_FOUND


async def test_setting_health_requires_a_known_service_and_a_valid_status() -> None:
    health = Health(["shop.Orders"])
    with pytest.raises(
        KeyError, match=r"unknown service 'shop\.Tea' on this server; available services: shop\.Orders"
    ):
        health.set("shop.Tea", Status.SERVING)
    with pytest.raises(ValueError, match=r"must be Status\.SERVING or Status\.NOT_SERVING"):
        health.set("shop.Orders", Status.SERVICE_UNKNOWN)
    assert health.unhealthy() == []


async def test_a_watch_reports_the_current_status_and_each_change_once(harness: Harness) -> None:
    server = await harness.serve(Orders(), Stock())
    watch, seen = await watching(harness.connect(server).stub(Health), "shop.Orders")
    server.health.set("shop.Stock", Status.NOT_SERVING)  # not about this one
    server.health.set("shop.Orders", Status.SERVING)  # no change
    for status in (Status.NOT_SERVING, Status.SERVING):
        server.health.set("shop.Orders", status)
        seen.append(await anext(watch))
    assert seen == [Status.SERVING, Status.NOT_SERVING, Status.SERVING]
    await contextlib.aclosing(watch).__aexit__(None, None, None)  # type: ignore[type-var]  # a generator


async def test_a_watch_reports_an_unknown_service_and_continues(harness: Harness) -> None:
    server = await harness.serve(Orders())
    watch, seen = await watching(harness.connect(server).stub(Health), "shop.Tea")
    assert seen == [Status.SERVICE_UNKNOWN]
    await server.drain(5.0)
    assert [status async for status in watch] == []


@virtual_time
async def test_a_drain_ends_watches_and_does_not_wait_for_them() -> None:
    harness = Harness("mem")
    server = await harness.serve(Orders(), grace_s=30.0)
    client = harness.connect(server)
    watches = [await watching(client.stub(Health), service) for service in ("", "shop.Orders", "shop.Tea")]
    begun = now()
    await server.drain()
    assert now() - begun < 1.0
    rest = [[status async for status in watch] for watch, _ in watches]
    assert rest == [[Status.NOT_SERVING], [Status.NOT_SERVING], []]
    await harness.close()


@pytest.mark.both_loops(uvloop="scenarios")
async def test_more_watches_than_the_limit_are_rejected_and_ended_ones_make_room() -> None:
    health = Health(["shop.Orders"])
    watches = [await watching(health, "") for _ in range(MAX_WATCHES)]
    with pytest.raises(rpcfw.RpcError, match=r"watch streams \(limit: 1,000\); poll with check") as caught:
        await watching(health, "")
    assert caught.value.code is rpcfw.Code.RESOURCE_EXHAUSTED
    await contextlib.aclosing(watches.pop()[0]).__aexit__(None, None, None)  # type: ignore[type-var]  # a generator
    watches.append(await watching(health, ""))
    health.end()
    for watch, _ in watches:
        assert [status async for status in watch] == [Status.NOT_SERVING]


async def test_an_abandoned_watch_ends_on_the_server(harness: Harness) -> None:
    server = await harness.serve(Orders())
    client = harness.connect(server)

    async def watch_on() -> None:
        async for _ in client.stub(Health).watch():
            pass

    watcher = asyncio.create_task(watch_on())
    await until(lambda: server.health._changed)
    watcher.cancel()
    await asyncio.wait([watcher])
    await until(lambda: server._dispatcher.served == 1)
    assert server.health._watches == server.running == 0
    assert not server.health._changed


async def test_heartbeats_name_the_unhealthy_services(harness: Harness) -> None:
    server = await harness.serve(Orders(), Stock())
    client = harness.connect(server)
    (channel,) = client.nodes
    assert isinstance(channel, Channel)
    session = (await channel.connected()).session
    await session.ping()
    assert "unhealthy" not in session.peer_load
    server.health.set("shop.Stock", Status.NOT_SERVING)
    await session.ping()
    assert session.peer_load["unhealthy"] == ["shop.Stock"]


async def test_the_service_list_omits_built_in_services(harness: Harness) -> None:
    server = await harness.serve(Orders())
    assert [service.name for service in await services_of(harness.connect(server))] == ["shop.Orders"]


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.parametrize("is_grpc", [False, True])
async def test_watches_use_no_call_capacity(harness: Harness, is_grpc: bool) -> None:
    middleware = [ConcurrencyLimit(1), Bulkhead(1)]
    server = await harness.serve(
        Orders(), middleware=middleware, limits=limits(max_running=1), protocols=[Grpc()]
    )
    if is_grpc:
        peer = await Peer.open(server.endpoint, harness.transports)
    client, watches = harness.connect(server), []
    for count in (1, 2, 3):
        if is_grpc:
            peer.start("/grpc.health.v1.Health/Watch", bytes(5))
            peer.flush()
        else:
            watches.append(await watching(client.stub(Health), ""))
        await until(lambda count=count: server.health._watches == count)
    watches.append(await watching(server.health, ""))
    assert (server.running, server.health._max_watches) == (0, 2 * server.limits.max_connections)
    assert await client.stub(Orders).get() == 1
    with pytest.raises(rpcfw.RpcError, match="exceeds 1,024 characters"):
        await watching(client.stub(Health), "a" * 1025)
    server.health.end()
    for watch, _ in watches:
        assert [status async for status in watch] == [Status.NOT_SERVING]
    if is_grpc:
        peer.close()


@pytest.mark.parametrize("name", ["liveness", "readiness", "shop.database", "grpc.health.v1.Health"])
async def test_a_custom_name_is_independent_of_the_services_until_shutdown(name: str) -> None:
    health = Health(["shop.Readings"])
    watch, first = await watching(health, name)
    health.set(name, Status.NOT_SERVING)
    assert [*first, await anext(watch)] == [Status.SERVICE_UNKNOWN, Status.NOT_SERVING]
    assert (health.status(), health.services(), health._not_ready()) == (
        Status.SERVING,
        ["shop.Readings"],
        [],
    )
    health.set(name, Status.SERVING)
    health.set("", Status.NOT_SERVING)
    health._failing[0] = "database"
    assert await health.check(name) is await anext(watch) is Status.SERVING
    health.end()
    assert [status async for status in watch] == [Status.NOT_SERVING]


@pytest.mark.parametrize("name", ["Orders", "orders", "shop.order", "shp.Orders", "billing.Invoices"])
def test_a_misspelled_service_is_not_a_custom_name(name: str) -> None:
    with pytest.raises(KeyError, match="unknown service"):
        Health(["shop.Orders"]).set(name, Status.NOT_SERVING)
