"""When a client pings its servers, and what it concludes from their answers and their silence."""

import asyncio
import itertools
import math

import pytest

from rpcfw._client.cluster.events import EventKind
from rpcfw.detector import HeartbeatTimeout
from tests.client.cluster.fleet import Desk
from tests.client.cluster.scripted_server import Network, ScriptedServer, skip_turns
from tests.support.virtual_time import now, turns, virtual_time

STALLED = "not responding; routing calls to other nodes"


def gaps(times):
    return [later - earlier for earlier, later in itertools.pairwise(times)]


@pytest.mark.parametrize(("server_limit_s", "interval_s"), [(0, 3), (1, 3), (5, 5.1), (20, 20.4)])
@virtual_time
async def test_an_idle_server_is_pinged_once_per_interval(server_limit_s, interval_s):
    server = ScriptedServer(ping_s=server_limit_s)
    network = Network(server)
    async with network.client():
        await asyncio.sleep(4 * interval_s)
    (connection,) = server.connections
    first, *others = gaps(connection.pings)
    assert interval_s / 2 <= first <= interval_s
    assert others == pytest.approx([interval_s] * 3)
    assert network.kinds() == [EventKind.UP]


@pytest.mark.parametrize("iterations", range(10))
@virtual_time
async def test_a_node_is_up_as_soon_as_its_first_heartbeat_arrives(iterations):
    server, greeted = ScriptedServer(), asyncio.Event()
    server.is_silent = True
    server.on_handshake = lambda _: greeted.set()
    network = Network(server)
    async with network.client():
        await greeted.wait()
        await skip_turns(iterations)
        assert network.kinds() == []
        server.connections[0].resume()
        await asyncio.sleep(0.001)
        assert network.kinds() == [EventKind.UP]


@virtual_time
async def test_heartbeats_report_health_and_shutdown_as_events():
    server = ScriptedServer()
    network = Network(server)
    async with network.client():
        for status in ({}, {"unhealthy": ["y", "x"]}, {"unhealthy": []}, {"draining": True}):
            server.status |= status
            await asyncio.sleep(6.1)
    assert [(event.kind, event.reason) for event in network.events[2:]] == [
        (EventKind.HEALTH, "unhealthy: x, y"),
        (EventKind.HEALTH, "all services are healthy"),
        (EventKind.DRAINING, "the server is shutting down"),
    ]


@virtual_time
async def test_a_server_that_no_longer_announces_a_shutdown_is_reported_up_again():
    server = ScriptedServer()
    network = Network(server)
    async with network.client():
        for draining in (False, True, False):
            server.status["draining"] = draining
            await asyncio.sleep(3.1)
    assert network.kinds() == [EventKind.UP, EventKind.DRAINING, EventKind.UP]


@pytest.mark.parametrize("blocked_s", [0, 20])
@virtual_time
async def test_a_silent_server_is_down_after_three_missed_heartbeats(blocked_s):
    server = ScriptedServer()
    network = Network(server)
    async with network.client() as client:
        await asyncio.sleep(1)
        asyncio.get_running_loop().jump(blocked_s)  # an earlier pause of the client gains the server no time
        await asyncio.sleep(0.1)
        await client.stub(Desk).who()
        server.connections[0].is_silent = True
        heard_at = asyncio.get_running_loop().time()
        await asyncio.sleep(10)
    (down,) = [event for event in network.events if event.kind is EventKind.DOWN]
    assert down.at - heard_at == pytest.approx(9)
    assert down.reason == "no heartbeat for 9.0 s; max_missed_heartbeats is 3 and heartbeat_s is 3 s"


@pytest.mark.parametrize(("answers", "down_at"), [(False, 29), (True, 30)])
@virtual_time
async def test_a_pause_of_the_client_extends_a_silence_only_if_nothing_is_read_after_it(answers, down_at):
    server = ScriptedServer()
    network = Network(server)
    async with network.client() as client:
        await client.ready(Desk)
        (connection,) = server.connections
        connection.is_silent = True
        await asyncio.sleep(1)
        call = asyncio.ensure_future(client.stub(Desk).who())
        await asyncio.sleep(0.01)
        if answers:
            connection.resume()
            connection.is_silent = True
        asyncio.get_running_loop().jump(20)
        await asyncio.sleep(down_at - 0.3 - now())
        assert network.reasons(EventKind.DOWN) == []
        await asyncio.sleep(0.4)
        assert len(network.reasons(EventKind.DOWN)) == 1
    await asyncio.gather(call, return_exceptions=True)


@virtual_time
async def test_statistics_are_reset_after_missed_heartbeats_but_not_after_a_lost_connection():
    server = ScriptedServer()
    async with Network(server).client() as client:
        await client.ready(Desk)
        (node,) = client.nodes
        node.statistics.consecutive_failures = 2
        server.connections[0].is_silent = True
        await asyncio.sleep(12)
        assert (node.available, node.statistics.consecutive_failures) == (True, 0)
        node.statistics.consecutive_failures = 2
        server.connections[1].link.abort()
        await asyncio.sleep(1)
        assert (node.available, node.statistics.consecutive_failures) == (True, 2)


@pytest.mark.parametrize("timeout_s", [0.5, 5])
@virtual_time
async def test_a_custom_detector_decides_when_a_silent_server_is_down(timeout_s):
    server = ScriptedServer()
    network = Network(server)
    async with network.client(detector=lambda: HeartbeatTimeout(timeout_s, 1)):
        await asyncio.sleep(0.1)
        server.connections[0].is_silent = True
        await asyncio.sleep(timeout_s)
    reason = f"no heartbeat for {timeout_s:.1f} s; ClusterOptions.detector treats that as a failure"
    assert network.reasons(EventKind.DOWN) == [reason]


class OnlySuspicion(HeartbeatTimeout):
    def deadline(self):
        return math.inf


class OnlyDeadline(HeartbeatTimeout):
    def suspicion(self, now):
        return 0.0


@pytest.mark.parametrize("detector", [OnlySuspicion, OnlyDeadline])
@virtual_time
async def test_either_the_suspicion_or_the_deadline_of_a_detector_marks_a_server_as_down(detector):
    server = ScriptedServer()
    network = Network(server)
    async with network.client(detector=lambda: detector(5, 1)):
        await asyncio.sleep(0.1)
        server.connections[0].is_silent = True
        await asyncio.sleep(8)
    assert len(network.reasons(EventKind.DOWN)) == 1


@virtual_time
async def test_a_detector_is_not_asked_about_the_future():
    ahead_s = []

    class Recording(HeartbeatTimeout):
        def suspicion(self, now):
            ahead_s.append(now - asyncio.get_running_loop().time())
            return super().suspicion(now)

    async with Network(ScriptedServer()).client(detector=lambda: Recording(3)):
        await asyncio.sleep(10)
    assert max(ahead_s) == pytest.approx(0, abs=1e-6)


@pytest.mark.parametrize("iterations", range(16))
@virtual_time
async def test_a_client_that_is_blocked_while_it_connects_does_not_miss_heartbeats(iterations):
    network = Network(ScriptedServer())
    async with network.client():
        await skip_turns(iterations)
        asyncio.get_running_loop().jump(20)
        await asyncio.sleep(10)
    assert network.kinds() == [EventKind.UP]


@virtual_time
async def test_a_blocked_client_does_not_catch_up_on_the_pings_that_it_missed():
    server = ScriptedServer()
    async with Network(server).client():
        await asyncio.sleep(4)
        asyncio.get_running_loop().jump(20)
        await asyncio.sleep(7)
    pings = [at for at in server.connections[0].pings if at > 4]
    assert pings == pytest.approx([24, 27, 30])


async def fill_pool(client):
    """Open the second connection of a client with `pool_size=2`."""
    await client.stub(Desk).who()
    await client.stub(Desk).who()
    await asyncio.sleep(0.001)


@virtual_time
async def test_a_second_connection_changes_neither_the_ping_interval_nor_the_warm_up():
    server = ScriptedServer(uptime_s=5)
    async with Network(server).client(pool_size=2, warm_up_s=10) as client:
        await asyncio.sleep(1)
        await fill_pool(client)
        first, second = server.connections
        assert client.nodes[0].weight == pytest.approx(0.6 * client.nodes[0].endpoint.weight, rel=0.01)
        await asyncio.sleep(9)
    assert first.pings[1] >= 1.5
    assert gaps(first.pings[1:]) == pytest.approx([3, 3])
    assert second.pings[1:] == first.pings[1:]


@virtual_time
async def test_the_remaining_connection_is_pinged_at_once_if_the_monitored_one_is_lost():
    server = ScriptedServer()
    network = Network(server)
    async with network.client(pool_size=2) as client:
        await fill_pool(client)
        await asyncio.sleep(1)
        first, second = server.connections
        first.link.abort()
        lost_at = now()
        await asyncio.sleep(0.1)
    assert second.pings[-1] == lost_at
    assert network.kinds() == [EventKind.UP]


async def stall(client, server):
    """Silence a server, and return a call that has waited long enough for the client to notice."""
    server.connections[-1].is_silent = True
    call = asyncio.ensure_future(client.stub(Desk).who())
    await asyncio.sleep(1.1)
    return call


@pytest.mark.parametrize(
    ("end", "expected"),
    [("answer", [STALLED, "responding again"]), ("lost connection", [STALLED]), ("closed client", [STALLED])],
)
@virtual_time
async def test_the_end_of_a_stall_is_only_reported_if_the_server_answers(end, expected):
    server = ScriptedServer()
    network = Network(server)
    async with network.client() as client:
        await client.ready(Desk)
        call = await stall(client, server)
        if end == "answer":
            server.connections[0].resume()
        elif end == "lost connection":
            server.connections[0].link.abort()
        await asyncio.sleep(0.2)
    await asyncio.gather(call, return_exceptions=True)
    assert network.reasons(EventKind.STALLED) == expected


@virtual_time
async def test_an_earlier_pause_of_the_client_does_not_delay_the_detection_of_a_stall():
    server = ScriptedServer()
    network = Network(server)
    async with network.client() as client:
        await asyncio.sleep(1)
        asyncio.get_running_loop().jump(20)
        await asyncio.sleep(0.1)
        call = await stall(client, server)
        call.cancel()
    assert network.reasons(EventKind.STALLED) == [STALLED]


@pytest.mark.parametrize(("silent", "stalls"), [(1, 0), (2, 1)])
@virtual_time
async def test_a_server_is_stalled_if_one_connection_has_a_call_and_all_are_silent(silent, stalls):
    server = ScriptedServer()
    network = Network(server)
    async with network.client(pool_size=2) as client:
        await fill_pool(client)
        server.answers_calls = False
        for connection in server.connections[:silent]:
            connection.is_silent = True
        call = asyncio.ensure_future(client.stub(Desk).who())
        await asyncio.sleep(1.1)
        call.cancel()
    assert len(network.reasons(EventKind.STALLED)) == stalls


@virtual_time
async def test_the_slow_answers_on_a_lost_connection_do_not_delay_the_detection_of_a_later_stall():
    server = ScriptedServer()
    network = Network(server)
    async with network.client() as client:
        await client.ready(Desk)
        for stalls in (1, 2):
            call = await stall(client, server)
            assert network.reasons(EventKind.STALLED).count(STALLED) == stalls
            await asyncio.sleep(0.3)
            server.connections[-1].resume()
            await call
            await asyncio.sleep(0.3)
            server.connections[-1].link.abort()
            await asyncio.sleep(0.1)


@virtual_time
async def test_a_server_that_keeps_replying_is_not_pinged_because_of_a_pending_call_or_a_pause():
    server = ScriptedServer()
    async with Network(server).client(heartbeat_s=100) as client:
        stub = client.stub(Desk)
        server.answers_calls = False
        pending = asyncio.ensure_future(stub.who())
        await asyncio.sleep(0.1)
        server.answers_calls = True
        for blocked_s in [0, 0, 0, 0, 0, 2] * 3:
            await stub.who()
            asyncio.get_running_loop().jump(blocked_s)
            await asyncio.sleep(0.15 if blocked_s == 0 else 0.001)
        pending.cancel()
    assert server.connections[0].pings == [0]


@virtual_time
async def test_a_pause_of_the_client_does_not_count_towards_the_timeout_of_a_ping():
    server = ScriptedServer()
    network = Network(server)
    async with network.client(heartbeat_s=100) as client:
        await asyncio.sleep(1.1)
        (connection,) = server.connections
        connection.is_silent = True
        call = asyncio.ensure_future(client.stub(Desk).who())
        await asyncio.sleep(0.15)
        assert len(connection.pings) == 2
        asyncio.get_running_loop().jump(5)
        await asyncio.sleep(0.1)
        connection.resume()
        await call
    assert network.kinds() == [EventKind.UP]


@virtual_time
async def test_a_closed_client_no_longer_wakes_its_event_loop():
    async with Network(ScriptedServer()).client() as client:
        await client.ready(Desk)
    await asyncio.sleep(0.1)
    before = turns()
    await asyncio.sleep(60)
    assert turns() - before < 10


@virtual_time
async def test_calls_left_on_a_stalled_server_move_once_other_calls_have_refilled_the_budget():
    hung, healthy = ScriptedServer("a"), ScriptedServer("b")
    async with Network(hung, healthy).client(heartbeat_s=100) as client:
        await client.ready(Desk, nodes=2)
        hung.connections[0].is_silent = True
        stub = client.stub(Desk)
        calls = [asyncio.ensure_future(stub.who()) for _ in range(140)]
        await asyncio.sleep(2)
        assert not all(call.done() for call in calls)
        for _ in range(150):
            await stub.who()
        async with asyncio.timeout(1):
            assert set(await asyncio.gather(*calls)) == {"b"}
