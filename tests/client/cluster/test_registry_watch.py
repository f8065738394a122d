"""How a client follows its registry, reports the registry's problems, and releases its connections."""

import asyncio
import contextlib
import gc
import weakref

import pytest

import rpcfw
from rpcfw import Endpoint, EventKind
from rpcfw.registry import Registration
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.test_redirects import First
from tests.client.cluster.test_route_notes import Clock
from tests.support.harness import limits
from tests.support.virtual_time import now, virtual_time


class Scripted:
    """A registry that yields the lists that a test publishes, and records when it is asked to poll."""

    authoritative = True

    def __init__(self):
        self.problem = ""
        self.polled_at = []
        self.poll_error = None
        self._updates = {"tests.Desk": asyncio.Queue(), "tests.Clock": asyncio.Queue()}

    async def publish(self, *urls, service="tests.Desk"):
        self._updates[service].put_nowait({Registration(service, Endpoint.parse(url)) for url in urls})
        await asyncio.sleep(0.01)

    def end_watch(self):
        self._updates["tests.Desk"].put_nowait(None)

    async def watch(self, service):
        while (registrations := await self._updates[service].get()) is not None:
            yield frozenset(registrations)

    def resolve_now(self, service):
        assert service == "tests.Desk"
        self.polled_at.append(now())
        if self.poll_error is not None:
            raise self.poll_error

    async def close(self):
        pass


@contextlib.asynccontextmanager
async def listing_a():
    """Start the servers `a` and `b`, and yield them with a registry that lists `a`, and a connected client."""
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        registry = Scripted()
        await registry.publish("mem://a")
        async with connect(fleet, registry) as client:
            await client.ready(Desk)
            yield fleet, registry, client


def connect(fleet, registry):
    cluster = rpcfw.ClusterOptions(on_event=fleet.events.append)
    transports = {"mem": fleet.harness.memory}
    return rpcfw.connect(registry, transports=transports, cluster=cluster, balancer=First(), retry=None)


@virtual_time
async def test_a_registry_is_asked_to_poll_when_a_server_is_lost_and_every_second_until_it_is_replaced():
    async with listing_a() as (fleet, registry, _):
        await asyncio.sleep(2.5 - now())
        assert registry.polled_at == []
        await fleet.crash("a")
        await asyncio.sleep(3)
        await registry.publish("mem://b")
        await asyncio.sleep(3)
        assert sorted({round(at, 1) for at in registry.polled_at}) == [2.5, 3.0, 4.0, 5.0]


@virtual_time
async def test_a_failing_resolve_now_is_logged_and_not_called_again(caplog):
    async with listing_a() as (fleet, registry, _):
        registry.poll_error = RuntimeError("broken")
        await fleet.crash("a")
        await asyncio.sleep(3)
    assert len(registry.polled_at) == 1
    (record,) = caplog.records
    assert "resolve_now('tests.Desk') raised an exception" in record.getMessage()
    assert record.exc_info[1] is registry.poll_error


@virtual_time
async def test_the_recovery_of_a_registry_is_reported_before_the_nodes_that_it_lists():
    async with listing_a() as (fleet, registry, _):
        fleet.events.clear()
        registry.problem = "connection refused"
        await asyncio.sleep(2.5)
        registry.problem = ""
        await registry.publish("mem://a", "mem://b")
        assert [(event.kind, event.reason) for event in fleet.events[:3]] == [
            (EventKind.REGISTRY, "connection refused"),
            (EventKind.REGISTRY, "reachable again"),
            (EventKind.ADDED, ""),
        ]


@virtual_time
async def test_a_watch_that_ends_is_logged_and_its_nodes_are_kept(caplog):
    async with listing_a() as (_, registry, client):
        registry.end_watch()
        await asyncio.sleep(1)
        assert await client.stub(Desk).who() == "a"
    assert caplog.messages == [
        "the registry stopped sending updates for tests.Desk; using the last known nodes"
    ]


@pytest.mark.parametrize(("count", "warnings"), [(1, 1), (1001, 1000)])
@virtual_time
async def test_addresses_with_an_unsupported_scheme_are_logged_once_and_up_to_a_limit(
    count, warnings, caplog
):
    unsupported = [f"tcp://127.0.0.1:{port}" for port in range(1, count + 1)]
    async with listing_a() as (_, registry, client):
        for _ in range(2):
            await registry.publish("mem://a", *unsupported)
            assert len(client.nodes) == 1
            await registry.publish("mem://a")
    assert len(caplog.messages) == warnings
    assert all(message.endswith("this client only supports mem://") for message in caplog.messages)


@virtual_time
async def test_a_connection_stays_open_while_another_service_is_listed_at_its_address():
    async with listing_a() as (fleet, registry, client):
        await fleet.harness.serve(Desk("both"), Clock(), listen="mem://both")
        await registry.publish("mem://both")
        await registry.publish("mem://both", service="tests.Clock")
        await client.ready(Clock)
        await registry.publish("mem://a")
        assert await client.stub(Clock).tick() == 1
        assert fleet.kinds(of="both") == [EventKind.ADDED, EventKind.UP, EventKind.ADDED, EventKind.REMOVED]


@pytest.mark.usefixtures("small_heap")
@virtual_time
async def test_a_removed_server_is_forgotten_and_can_be_listed_again():
    async with listing_a() as (_, registry, client):
        await registry.publish("mem://a", "mem://b")
        removed = weakref.ref(client.nodes[1].peer)
        await registry.publish("mem://a")
        assert [channel.endpoint.host for channel in client.channels] == ["a"]
        await asyncio.sleep(1)
        gc.collect()
        assert removed() is None
        await registry.publish("mem://b")
        assert await client.stub(Desk).who() == "b"


@virtual_time
async def test_a_server_that_is_removed_while_its_connection_is_being_replaced_is_reported_as_down(
    monkeypatch,
):
    async with listing_a() as (fleet, registry, _):
        await fleet.harness.serve(Desk("c"), listen="mem://c", limits=limits(max_age_s=2))
        await registry.publish("mem://a", "mem://c")
        is_reconnecting = asyncio.Event()

        async def never_connect(*arguments, **options):
            is_reconnecting.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(type(fleet.harness.memory), "connect", never_connect)
        await is_reconnecting.wait()
        await registry.publish("mem://a")
        # The client cannot tell this from a graceful shutdown.
        ending = [EventKind.DRAINING, EventKind.DOWN, EventKind.REMOVED]
        assert fleet.kinds(of="c") == [EventKind.ADDED, EventKind.UP, *ending]


@virtual_time
async def test_a_closed_client_has_no_channels():
    async with listing_a() as (_, _, client):
        assert len(client.channels) == 1
    assert client.channels == ()


@pytest.mark.usefixtures("small_heap")
@virtual_time
async def test_an_idle_service_does_not_close_a_dropped_client_while_another_has_a_call():
    async with Fleet() as fleet:
        desk = Desk("a")
        desk.gate.clear()
        server = await fleet.harness.serve(desk, Clock())
        cluster = rpcfw.ClusterOptions()
        client = rpcfw.connect(server.endpoint, transports=fleet.harness.transports, cluster=cluster)
        await client.stub(Clock).tick()
        call = client.stub(Desk).who()
        with pytest.warns(ResourceWarning, match="unclosed"):  # noqa: PT031  # either line may finalize it
            del client
            gc.collect()
        asyncio.get_running_loop().call_later(5, desk.gate.set)
        assert await call == "a"
        await asyncio.sleep(5)
        assert server.connections == 0
