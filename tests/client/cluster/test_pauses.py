"""A client that did not run for a while, stopped or computing on its loop: its servers were not silent for that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

import pytest

import rpcfw
from rpcfw._client.cluster.events import ClusterEvent, EventKind
from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._core.budget import Budget
from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.runtime.deadlines import Deadlines
from rpcfw._protocols.native.busy_poller import BusyPoller
from rpcfw._protocols.native.resources import Resources
from rpcfw._protocols.native.session import Session
from rpcfw.detector import FailureDetector, HeartbeatTimeout, PhiAccrual
from rpcfw.testing import Host, Simulation, simulate
from tests.client.cluster.test_stalled import ENDPOINTS, SERVERS, Till
from tests.support.harness import QUIET, Harness, limits
from tests.support.virtual_time import VirtualLoop, virtual_time

DETECTORS: dict[str, Callable[[], FailureDetector]] = {
    "HeartbeatTimeout": lambda: HeartbeatTimeout(3.0, 3),
    "PhiAccrual": lambda: PhiAccrual(3.0),
}


async def serve(host: Host) -> None:
    """Run a server on the current host."""
    async with rpcfw.serve(Till(), listen="tcp://0.0.0.0:7000", limits=QUIET):
        await asyncio.Event().wait()


class Program:
    """A client on a host of its own, which can be paused."""

    def __init__(self, simulation: Simulation, detector: Callable[[], FailureDetector] | None = None) -> None:
        self.simulation = simulation
        self.events: list[ClusterEvent] = []
        self._options = ClusterOptions(on_event=self.events.append, detector=detector)
        for name in SERVERS:
            simulation.host(name, serve)
        self.client: rpcfw.Client

    async def run(self, main: Callable[[Till], object]) -> None:
        """Run a program's calls."""

        async def program() -> None:
            async with rpcfw.connect(*ENDPOINTS, timeout_s=60, cluster=self._options) as self.client:
                await self.client.ready(Till, nodes=3)
                await main(self.client.stub(Till))  # type: ignore[misc]  # a coroutine function

        await self.simulation.host("program").call(program)

    async def pause(self, seconds: float) -> None:
        """Stop the program for so long."""
        self.simulation.pause("program")
        await asyncio.sleep(seconds)
        self.simulation.resume("program")

    def told(self, *kinds: EventKind) -> list[str]:
        """Return the reported node events."""
        return [str(event) for event in self.events if event.kind in kinds]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("detector", DETECTORS)
def test_a_client_pause_fails_no_call_and_loses_no_node(detector: str, seed: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        program = Program(simulation, DETECTORS[detector])

        async def calls(till: Till) -> None:
            assert await asyncio.gather(*(till.wait(seconds) for seconds in (5, 14, 40))) == ["done"] * 3

        running = asyncio.create_task(program.run(calls))
        await asyncio.sleep(2)
        for seconds in (12, 4, 10):
            await program.pause(seconds)
            await asyncio.sleep(1)
        await running
        assert program.told(EventKind.DOWN, EventKind.STALLED) == []

    simulate(scenario, seed)


def test_a_dead_server_is_detected_despite_repeated_client_pauses() -> None:
    async def scenario(simulation: Simulation) -> None:
        program = Program(simulation)

        async def calls(till: Till) -> None:
            await asyncio.sleep(60)

        running = asyncio.create_task(program.run(calls))
        await asyncio.sleep(2)
        simulation.partition("s2", "program")
        for _ in range(10):
            await program.pause(4)
            await asyncio.sleep(1)
        (told,) = program.told(EventKind.DOWN)
        assert told.startswith("tcp://s2:7000 down: no ")
        await running

    simulate(scenario, 1)


def test_a_client_pause_does_not_count_towards_a_nodes_latency() -> None:
    async def scenario(simulation: Simulation) -> None:
        program = Program(simulation)

        async def calls(till: Till) -> None:
            for _ in range(20):
                await till.price(1)
            await till.wait(0.5)
            assert max(cast(Node, node).statistics.peak_s for node in program.client.nodes) < 1

        running = asyncio.create_task(program.run(calls))
        await asyncio.sleep(0.3)
        await program.pause(10)
        await running

    simulate(scenario, 1)


@virtual_time
async def test_replies_that_came_in_time_are_read_after_a_pause_before_deadlines_are_kept() -> None:
    loop = cast(VirtualLoop, asyncio.get_running_loop())
    began, expired = loop.time(), []
    open_calls = {1: began + 1, 2: began + 1}

    def expire(stream: int) -> None:
        del open_calls[stream]
        expired.append(stream)

    deadlines = Deadlines(loop, open_calls.items, expire)
    deadlines.watch(began + 1)
    loop.jump(10)  # as a computation on the loop does
    for _ in range(5):  # its reply is read in the turns that follow
        await asyncio.sleep(0)
    open_calls.pop(1, None)
    await asyncio.sleep(0.2)
    assert expired == [2]


@pytest.mark.parametrize("turns", range(12))
def test_a_first_call_succeeds_though_the_client_computes_while_it_connects(turns: int) -> None:
    @virtual_time
    async def scenario() -> None:
        loop = cast(VirtualLoop, asyncio.get_running_loop())
        harness, events = Harness("mem"), list[ClusterEvent]()
        servers = [await harness.serve(Till(), limits=limits(handshake_timeout_s=100.0)) for _ in range(2)]
        client = harness.connect(*servers, timeout_s=60, cluster=ClusterOptions(on_event=events.append))
        call = asyncio.create_task(client.stub(Till).price(7))
        for _ in range(turns):
            await asyncio.sleep(0)
        loop.jump(20)
        assert await call == 7
        assert [str(event) for event in events if event.kind is EventKind.DOWN] == []
        await harness.close()

    scenario()


@pytest.mark.parametrize("turns", range(8))
def test_a_client_of_one_server_connects_though_it_computes_meanwhile(turns: int) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        client = harness.connect(
            await harness.serve(Till(), limits=limits(handshake_timeout_s=100.0)), middleware=[]
        )
        ready = asyncio.create_task(client.ready(Till))
        for _ in range(turns):
            await asyncio.sleep(0)
        cast(VirtualLoop, asyncio.get_running_loop()).jump(20)
        await ready
        await harness.close()

    scenario()


@virtual_time
async def test_an_unanswered_handshake_still_times_out() -> None:
    harness = Harness("mem")

    mute = Session(
        Resources(Budget(1000), BusyPoller(0)),
        ConnectionLimits(),
        on_open=lambda: None,
        on_lost=lambda *_: None,
    )
    mute.handle([lambda *_: None] * 10)
    await harness.memory.listen(rpcfw.Endpoint("mem", "mute"), lambda: mute)
    client = rpcfw.connect("mem://mute", transports=harness.transports, timeout_s=60, middleware=[])
    call = asyncio.create_task(client.stub(Till).price(7))
    await asyncio.sleep(1)
    cast(VirtualLoop, asyncio.get_running_loop()).jump(20)
    with pytest.raises(rpcfw.RpcError, match="did not complete the handshake"):
        await call
    await client.close()
