"""A client calls its registry's `resolve_now` while its list of servers may be outdated, and at no other time."""

import asyncio

import pytest

import rpcfw
from rpcfw import Endpoint
from rpcfw.health import Status
from rpcfw.registry import Registration
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.listing import Listing, SlowTransport, entry
from tests.support.virtual_time import virtual_time


class Polling(Listing):
    def __init__(self):
        super().__init__()
        self.requests = []

    def resolve_now(self, service):
        self.requests.append(service)


@pytest.mark.parametrize(
    ("listed", "requests"),
    [
        (None, 0),
        ([], 3),
        (["healthy"], 0),
        (["healthy", "down"], 3),
        (["healthy", "unhealthy"], 3),
        (["healthy", "slow"], 0),
    ],
)
@virtual_time
async def test_the_list_is_refreshed_every_second_while_it_is_empty_or_a_server_is_unavailable(
    listed, requests
):
    async with Fleet() as fleet:
        fleet.harness.transports = {"mem": SlowTransport()}
        await fleet.start("healthy", "unhealthy")
        fleet.servers["unhealthy"].health.set("tests.Desk", Status.NOT_SERVING)
        registry = Polling()
        if listed is not None:
            registry.publish(*map(entry, listed))
        registry.connect(fleet, attempt_s=60).watch(Desk)
        await asyncio.sleep(0.5)
        registry.requests.clear()
        await asyncio.sleep(3)
        assert registry.requests == ["tests.Desk"] * requests


@rpcfw.service("tests.Other")
class Other:
    async def get(self) -> None: ...


class TwoServices(Polling):
    async def watch(self, service):
        yield frozenset([Registration(service, Endpoint("mem", "a" if service == "tests.Desk" else "b"))])
        await asyncio.Event().wait()


@virtual_time
async def test_a_lost_connection_immediately_refreshes_only_the_services_of_that_server():
    async with Fleet() as fleet:
        await fleet.start("a")
        await fleet.harness.serve(Other(), listen="mem://b")
        registry = TwoServices()
        client = registry.connect(fleet)
        await client.ready(Desk)
        await client.ready(Other)
        await asyncio.sleep(0.1)
        assert not registry.requests
        await fleet.crash("a")
        await asyncio.sleep(0.1)
        assert set(registry.requests) == {"tests.Desk"}
