"""How soon a client reconnects to a server, and what it reports in the meantime."""

import asyncio
import itertools

import pytest

from rpcfw import Code, RpcError
from rpcfw._client.cluster.events import EventKind
from rpcfw.detector import HeartbeatTimeout
from tests.client.cluster.fleet import Desk
from tests.client.cluster.scripted_server import VERSION, Network, ScriptedServer
from tests.client.cluster.test_node_lifecycle import ScriptedRegistry, listed
from tests.support.virtual_time import virtual_time

BACKOFFS_S = [0.1, 0.16, 0.256, 0.4096, 0.65536, 0.75, 0.75]
JITTER = 0.2
LIFETIME_S = 0.01


def assert_backoff(attempts, lasted_s=0):
    waits_s = [later - earlier - lasted_s for earlier, later in itertools.pairwise(attempts)]
    assert waits_s[: len(BACKOFFS_S)] == pytest.approx(BACKOFFS_S, rel=JITTER + 1e-6)


def send_away_soon(connection):
    asyncio.get_running_loop().call_later(LIFETIME_S, connection.send_away)


@virtual_time
async def test_failed_attempts_are_retried_with_exponential_backoff():
    network = Network(ScriptedServer())
    network.error = RpcError(Code.UNAVAILABLE, "no route to host")
    async with network.client():
        await asyncio.sleep(4)
    assert_backoff(network.attempts)


@virtual_time
async def test_a_server_that_keeps_closing_new_connections_is_down_and_retried_with_backoff():
    server = ScriptedServer()
    server.on_handshake = send_away_soon
    network = Network(server)
    async with network.client():
        await asyncio.sleep(0.2)
        assert network.kinds()[:2] == [EventKind.UP, EventKind.DOWN]
        await asyncio.sleep(4)
    assert_backoff(network.attempts, LIFETIME_S)
    down = next(event for event in network.events if event.kind is EventKind.DOWN)
    assert down.reason.endswith("please reconnect; the connection was closed again after reconnecting")


@pytest.mark.parametrize(("lasted_s", "wait_s"), [(0.5, 0.1), (1.5, 0)])
@virtual_time
async def test_one_graceful_close_is_not_reported_and_only_a_new_connection_delays_the_next(lasted_s, wait_s):
    server = ScriptedServer()
    network = Network(server)
    async with network.client():
        await asyncio.sleep(lasted_s)
        server.connections[0].send_away()
        await asyncio.sleep(1)
    assert network.attempts[1] - lasted_s == pytest.approx(wait_s, rel=JITTER + 1e-6, abs=1e-6)
    assert network.kinds() == [EventKind.UP]


@virtual_time
async def test_a_connection_that_is_lost_before_the_first_heartbeat_is_reported_with_its_cause():
    server = ScriptedServer()
    server.is_silent = True
    network = Network(server)
    async with network.client():
        await asyncio.sleep(0.1)
        server.connections[0].link.abort()
        await asyncio.sleep(0.01)
    (reason,) = network.reasons(EventKind.DOWN)
    assert "connection reset by peer" in reason


@pytest.mark.parametrize("is_reconnecting", [False, True])
@virtual_time
async def test_a_removed_node_is_only_reported_down_if_it_was_reconnecting(is_reconnecting):
    server, registry = ScriptedServer(), ScriptedRegistry()
    network = Network(server)
    registry.say(listed("mem://a"))
    async with network.client(registry, stale_node_grace_s=0) as client:
        await asyncio.sleep(2)
        (node,) = client.nodes
        if is_reconnecting:
            network.delay_s = 0.5
            server.connections[0].send_away()
        await asyncio.sleep(0.1)
        registry.say()
        await asyncio.sleep(0.1)
        assert client.nodes == ()
        assert not node.available
    reasons = network.reasons(EventKind.DOWN)
    assert [reason.endswith("; no longer listed in the registry") for reason in reasons] == (
        [True] if is_reconnecting else []
    )


@virtual_time
async def test_each_unexpected_error_is_logged_once_however_often_it_recurs(caplog):
    network = Network(ScriptedServer())
    network.error = UnicodeError("label too long")
    async with network.client():
        await asyncio.sleep(3)
        network.error = KeyError("no such proxy")
        await asyncio.sleep(3)
    assert [type(record.exc_info[1]) for record in caplog.records] == [UnicodeError, KeyError]


@virtual_time
async def test_an_error_in_a_detector_closes_the_connection_and_the_client_reconnects(caplog):
    class Faulty(HeartbeatTimeout):
        def suspicion(self, now):
            raise ZeroDivisionError("no samples")

    server, detectors = ScriptedServer(), [Faulty(3)]
    network = Network(server)

    def new_detector():
        return detectors.pop() if network.attempts and detectors else HeartbeatTimeout(3)

    async with network.client(detector=new_detector) as client:
        await asyncio.sleep(4)
        assert [connection.link.is_closing() for connection in server.connections] == [True, False]
        assert await client.stub(Desk).who() == "a"
    assert network.reasons(EventKind.DOWN) == ["ZeroDivisionError: no samples"]
    assert caplog.messages == ["unexpected error on the connection to mem://a"]


@virtual_time
async def test_a_node_without_a_registered_version_has_that_of_the_handshake():
    async with Network(ScriptedServer()).client() as client:
        await client.ready(Desk)
        assert [node.version for node in client.nodes] == [VERSION]


@virtual_time
async def test_the_successor_of_a_draining_server_is_used_even_if_its_first_heartbeat_is_late():
    server = ScriptedServer(draining=True)
    async with Network(server).client() as client:
        await asyncio.sleep(2)
        (node,) = client.nodes
        assert not node.available
        server.is_silent = True
        server.connections[0].send_away()
        await asyncio.sleep(2)
        assert node.available
