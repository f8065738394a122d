"""The log of a cluster shows the start and the end of a fault."""

import asyncio
import logging

import pytest

import rpcfw
from rpcfw import EventKind
from rpcfw._client.cluster.events import log_event
from rpcfw._protocols.grpc.http2.server import Http2Connection
from rpcfw.grpc import Grpc
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.scripted_server import Network, ScriptedServer
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time


def logged_kinds(caplog, address):
    lines = [record.getMessage() for record in caplog.records if record.name == "rpcfw.cluster"]
    return [line.partition(f"{address} ")[2].partition(":")[0] for line in lines if address in line]


@pytest.mark.parametrize(
    ("stop", "has_calls", "expected"),
    [
        ("crash", False, ["down", "up", "restarted"]),
        ("drain", False, ["draining", "down", "up", "restarted"]),
        ("drain", True, ["draining", "down", "up", "restarted"]),
    ],
)
@virtual_time
async def test_a_restart_is_logged_from_start_to_end(stop, has_calls, expected, caplog):
    caplog.set_level(logging.INFO, "rpcfw.cluster")
    harness = Harness("mem")
    first, second = [await harness.serve(Slow()) for _ in range(2)]
    address = first.endpoint.address
    client = harness.connect(first, second)
    await client.ready(Slow, nodes=2)
    calls = asyncio.gather(*(client.stub(Slow).wait() for _ in range(8 if has_calls else 0)))
    await asyncio.sleep(1)
    assert bool(first.running) == has_calls
    if stop == "crash":
        first._connections.hang_up()
        for connection in list(first._connections):
            connection.session.abort("killed")
    await first.drain()
    await calls
    await asyncio.sleep(5)
    await harness.serve(Slow(), listen=address)
    await asyncio.sleep(5)
    assert logged_kinds(caplog, address) == expected
    assert logged_kinds(caplog, second.endpoint.address) == []
    await harness.close()


@rpcfw.service("tests.events.Slow")
class Slow:
    async def wait(self) -> None:
        await asyncio.sleep(4)


@virtual_time
async def test_a_first_connection_is_logged_if_it_ends_a_failure(caplog):
    caplog.set_level(logging.INFO, "rpcfw.cluster")
    harness = Harness("mem")
    server = await harness.serve(Desk("a"))
    async with rpcfw.connect(server.endpoint, "mem://late", transports=harness.transports) as client:
        await client.ready(Desk)
        await asyncio.sleep(1)
        await harness.serve(Desk("b"), listen="mem://late")
        await client.ready(Desk, nodes=2)
    assert logged_kinds(caplog, "mem://late") == ["down", "up"]
    await harness.close()


@virtual_time
async def test_another_worker_is_not_logged_as_a_restart(caplog):
    server = ScriptedServer(instance="first")
    network = Network(server)
    async with network.client():
        await asyncio.sleep(5)
        server.status["instance"] = "second"
        server.connections[0].send_away()
        await asyncio.sleep(5)
    assert network.kinds() == [EventKind.UP, EventKind.RESTARTED]
    caplog.set_level(logging.DEBUG, "rpcfw.cluster")
    log_event(network.events[-1])
    assert [record.levelname for record in caplog.records] == ["DEBUG"]


@pytest.mark.parametrize(
    ("stop", "expected"), [("drain", [EventKind.DRAINING, EventKind.DOWN]), ("crash", [EventKind.DOWN])]
)
@virtual_time
async def test_a_server_that_has_left_its_registry_is_only_draining_if_it_stops_gracefully(stop, expected):
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        await fleet.connect().ready(Desk, nodes=2)
        await asyncio.sleep(5)
        fleet.events.clear()
        await fleet.unlist("a")
        await asyncio.sleep(0.1)
        await (fleet.servers["a"].drain() if stop == "drain" else fleet.crash("a"))
        await asyncio.sleep(5)
        assert fleet.kinds() == [*expected, EventKind.REMOVED]


@pytest.mark.parametrize(
    ("code", "expected"),
    [(rpcfw.Code.UNAVAILABLE, [EventKind.DRAINING]), (rpcfw.Code.RESOURCE_EXHAUSTED, [])],
)
@virtual_time
async def test_a_worker_that_sends_a_new_connection_away_is_draining_unless_it_is_full(code, expected):
    server = ScriptedServer()
    network = Network(server)
    async with network.client():
        await asyncio.sleep(5)
        server.on_handshake = lambda connection: connection.send_away(code)
        server.connections[0].send_away()
        await asyncio.sleep(5)
    assert network.kinds() == [EventKind.UP, *expected, EventKind.DOWN]


@pytest.mark.parametrize(("is_full", "expected"), [(False, [EventKind.DRAINING]), (True, [])])
@virtual_time
async def test_a_grpc_worker_that_sends_a_new_connection_away_is_draining(is_full, expected, monkeypatch):
    harness, events = Harness("mem"), []
    server = await harness.serve(Slow(), protocols=[Grpc(reflection=False)])
    cluster = rpcfw.ClusterOptions(on_event=lambda event: events.append(event.kind))
    url = f"{server.endpoint}?protocol=grpc"
    async with rpcfw.connect(url, transports=harness.transports, cluster=cluster) as client:
        await client.ready(Slow)
        await asyncio.sleep(5)
        events.clear()
        accept = Http2Connection.connection_made

        def accept_and_close(connection, link):
            accept(connection, link)
            if is_full:
                connection.abort()
            else:
                connection.shut_down()

        monkeypatch.setattr(Http2Connection, "connection_made", accept_and_close)
        (connection,) = server._host.connections._open
        connection.shut_down()
        await asyncio.sleep(5)
    assert events == [*expected, EventKind.DOWN]
    await harness.close()


@virtual_time
async def test_events_are_counted_without_their_endpoint_once_the_table_is_full(monkeypatch):
    monkeypatch.setattr("rpcfw._client.cluster.cluster.MAX_COUNTS", 4)
    async with Fleet() as fleet:
        await fleet.open(*"abcdef")
        client = fleet.connect()
        await client.ready(Desk, nodes=6)
        assert client.event_counts.total() == len(fleet.events) == 12
        assert client.event_counts[EventKind.UP, ""] == 6
        assert len(client.event_counts) == 6


@pytest.mark.parametrize(("kind", "level"), [(EventKind.ADDED, "DEBUG"), (EventKind.RETURNED, "INFO")])
def test_the_level_of_other_events(kind, level, caplog):
    caplog.set_level(logging.DEBUG, "rpcfw.cluster")
    log_event(rpcfw.ClusterEvent(0, kind, "mem://a", "", ""))
    assert [record.levelname for record in caplog.records] == [level]
