"""A client that computes on its event loop does not blame its servers, and still notices real failures."""

import asyncio

import pytest

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw._client.cluster.silence import Silence
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.detector import PhiAccrual
from rpcfw.testing import simulate
from tests.client.cluster.fleet import Desk
from tests.client.cluster.scripted_server import Network, ScriptedServer
from tests.client.cluster.simulated import Named, compute, on_client, start, start_three, url
from tests.support.virtual_time import virtual_time


def events_of(program, **options):
    """Run `program(simulation, client)` with three connected servers, and return its events."""
    events = []

    async def scenario(simulation):
        urls = await start_three(simulation)

        async def run():
            cluster = rpcfw.ClusterOptions(on_event=events.append, **options)
            async with rpcfw.connect(*urls, balancer=RoundRobin(), cluster=cluster) as client:
                await client.ready(Named, nodes=3)
                events.clear()
                await program(simulation, client)

        await on_client(simulation, run)

    simulate(scenario, 1)
    return [(event.kind, event.endpoint) for event in events]


def test_a_late_check_does_not_undo_the_answer_to_a_ping():
    silence = Silence()
    silence.pinged(10.0, 1.0)
    silence.check(10.25, 10.001, 0.05, has_calls=False)
    silence.check(11.0, 10.001, 0.0, has_calls=False)
    assert not silence.stalled


@pytest.mark.sampled
@pytest.mark.parametrize("detector", [None, lambda: PhiAccrual(3.0)], ids=["timeout", "phi"])
@pytest.mark.parametrize("idle_s", [0, 0.03])
@pytest.mark.parametrize("work_s", [0.05, 0.2, 0.7, 4])
def test_healthy_servers_are_never_suspected(work_s, idle_s, detector):
    async def program(simulation, client):
        for _ in range(150):
            await compute(simulation, work_s)
            if idle_s:
                await asyncio.sleep(idle_s)

    assert events_of(program, detector=detector) == []


@pytest.mark.parametrize("work_s", [0.05, 0.7])
def test_a_hung_server_is_still_detected(work_s):
    async def program(simulation, client):
        simulation.pause("b")
        for _ in range(300):
            await compute(simulation, work_s)
        await simulation.crash("b")

    assert events_of(program) == [(EventKind.STALLED, url("b")), (EventKind.DOWN, url("b"))]


def test_a_server_is_connected_although_each_computation_outlasts_the_connection_timeout():
    async def scenario(simulation):
        await start(simulation, "near", 0.001)
        await start(simulation, "far", 0.06)

        async def program():
            async with rpcfw.connect(url("near"), url("far"), balancer=RoundRobin()) as client:
                names = set()
                for _ in range(12):
                    names.add(await client.stub(Named).name())
                    await compute(simulation, 1.5)
                return names

        return await on_client(simulation, program)

    assert simulate(scenario, 1) == {"near", "far"}


@pytest.mark.parametrize(
    ("work_s", "expected"),
    [(3, set()), (0.5, {EventKind.BREAKER, EventKind.EJECTED})],
    ids=["client", "server"],
)
def test_a_timeout_counts_against_a_server_unless_the_client_took_most_of_the_time(work_s, expected):
    async def program(simulation, client):
        stub = rpcfw.with_options(client.stub(Named), timeout_s=2)
        calls = asyncio.gather(*(stub.name(delay_s=10) for _ in range(30)), return_exceptions=True)
        await asyncio.sleep(0.001)
        await compute(simulation, work_s)
        assert {error.code for error in await calls} == {rpcfw.Code.DEADLINE_EXCEEDED}

    assert {kind for kind, _ in events_of(program, breaker=ConsecutiveFailures)} == expected


@virtual_time
async def test_a_computation_only_excuses_a_timeout_for_the_part_after_the_call_began():
    server, loop = ScriptedServer(), asyncio.get_running_loop()
    server.answers_calls = False
    async with Network(server).client() as client:
        await client.ready(Desk)
        loop.jump(10)
        loop.call_soon(loop.jump, 0.1)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            await rpcfw.with_options(client.stub(Desk), timeout_s=2).who()
        assert client.nodes[0].statistics.failures == 1
