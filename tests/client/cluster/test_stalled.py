"""Detecting a server that hangs under load, and moving its calls."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

import rpcfw
from rpcfw._client.cluster.events import ClusterEvent, EventKind
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.cluster.silence import Silence
from rpcfw.balancer import Balancer, LeastInFlight, LeastLoaded, PowerOfTwo, RoundRobin, ShortestResponse
from rpcfw.testing import Host, Simulation, simulate
from tests.support.harness import limits

SERVERS = ("s1", "s2", "s3")
ENDPOINTS = [f"tcp://{name}:7000" for name in SERVERS]
HANGS_S = 12.0
POLICIES = {
    "PowerOfTwo": lambda rng: PowerOfTwo(rng=rng),
    "RoundRobin": lambda rng: RoundRobin(),
    "LeastInFlight": lambda rng: LeastInFlight(rng=rng),
    "LeastLoaded": lambda rng: LeastLoaded(rng=rng),
    "ShortestResponse": lambda rng: ShortestResponse(rng=rng),
}


@rpcfw.service("tests.Till")
class Till:
    """Prices may be asked twice, sales may not."""

    def __init__(self, ran: Counter[int] | None = None, locked: asyncio.Event | None = None) -> None:
        self._ran = Counter() if ran is None else ran
        self._locked = locked or asyncio.Event()

    @rpcfw.idempotent
    async def price(self, sku: int) -> int:
        """Some milliseconds of work, or no end of it."""
        await asyncio.sleep(0.002)
        if self._locked.is_set():
            await asyncio.Event().wait()
        return sku

    async def sell(self, number: int) -> int:
        """Write it down."""
        self._ran[number] += 1
        await asyncio.sleep(0.002)
        return number

    @rpcfw.idempotent
    async def wait(self, seconds: float) -> str:
        """Take that long, with an idle loop."""
        await asyncio.sleep(seconds)
        return "done"


class SteadyLoad:
    """Calls at a steady rate to three servers, and what became of them."""

    def __init__(
        self, simulation: Simulation, balancer: Balancer | None = None, streams: int = 2048, **options: object
    ) -> None:
        self.limits = limits(connection=rpcfw.ConnectionLimits(max_streams=streams))
        self.ran: Counter[int] = Counter()
        self.events: list[ClusterEvent] = []
        self.failed: list[str] = []
        self.slow = 0
        self.answered: set[int] = set()
        self.calls: set[asyncio.Task[None]] = set()
        self.locked = {name: asyncio.Event() for name in SERVERS}
        for name in SERVERS:
            simulation.host(name, self._serve)
        self.client = rpcfw.connect(
            *ENDPOINTS, balancer=balancer, cluster=ClusterOptions(on_event=self.events.append), **options
        )
        self.till = self.client.stub(Till)

    async def _serve(self, host: Host) -> None:
        async with rpcfw.serve(
            Till(self.ran, self.locked[host.name]), listen="tcp://0.0.0.0:7000", limits=self.limits
        ):
            await asyncio.Event().wait()

    async def call(self, lasts_s: float, per_s: int, *, sales: bool = False) -> None:
        """Make calls for so long, every other one a sale if there are any."""
        loop = asyncio.get_running_loop()
        for number in range(int(lasts_s * per_s)):
            call = loop.create_task(
                self._one(len(self.ran) + 10_000 * number, is_sale=sales and number % 2 == 1)
            )
            self.calls.add(call)
            await asyncio.sleep(1 / per_s)

    async def _one(self, number: int, *, is_sale: bool) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            if is_sale:
                await self.till.sell(number)
                self.answered.add(number)
            else:
                assert await self.till.price(number) == number
        except rpcfw.RpcError as error:
            self.failed.append(f"{'sale' if is_sale else 'price'}: {error}")
        self.slow += loop.time() - began > 1.0

    def told(self, kind: EventKind) -> list[str]:
        """Return the nodes that the events refer to, in order."""
        return [event.endpoint for event in self.events if event.kind is kind]


@pytest.mark.long_cases
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.slow
def test_no_call_fails_or_waits_for_a_second_while_a_server_hangs(policy: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, POLICIES[policy](random.Random(simulation.seed)))
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(3, 100)
            simulation.pause("s2")
            await traffic.call(HANGS_S, 500 if policy == "PowerOfTwo" else 100)
            simulation.resume("s2")
            await traffic.call(3, 100)
            await asyncio.gather(*traffic.calls)
        assert traffic.failed == []
        assert traffic.slow == 0
        assert traffic.told(EventKind.STALLED) == ["tcp://s2:7000"]

    simulate(scenario, 1)


@pytest.mark.long_cases
@pytest.mark.parametrize("policy", ["PowerOfTwo", "LeastInFlight", "ShortestResponse"])
@pytest.mark.slow
def test_a_server_whose_handlers_hang_attracts_no_calls_though_it_answers_pings(policy: str) -> None:
    """Calls blocked on a database lock never finish, so latency does not reveal the stall."""

    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, POLICIES[policy](random.Random(simulation.seed)), timeout_s=60)
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(2, 200)
            traffic.locked["s2"].set()
            await traffic.call(30, 200)
            (node,) = [node for node in client.nodes if node.endpoint.host == "s2"]
            assert 0 < node.in_flight < 20
        await asyncio.gather(*traffic.calls)

    simulate(scenario, 1)


@pytest.mark.slow
def test_non_idempotent_calls_are_not_retried_and_new_calls_avoid_a_hung_server() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, RoundRobin(), timeout_s=30)  # it would keep calling the hung server
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(2, 200, sales=True)
            simulation.pause("s2")
            await traffic.call(1, 200, sales=True)
            (node,) = [node for node in client.nodes if node.endpoint.host == "s2"]
            held = node.in_flight
            await traffic.call(7, 200, sales=True)
            assert 0 < node.in_flight == held, "sales wait for their answer, and no others came"
            simulation.resume("s2")
            await traffic.call(3, 200, sales=True)
            await asyncio.gather(*traffic.calls)
        assert traffic.failed == []
        assert set(traffic.ran.values()) == {1}
        assert traffic.slow == held

    simulate(scenario, 1)


def test_a_call_that_takes_long_stays_where_it_is_while_its_server_answers_pings() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, timeout_s=60)
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            route = rpcfw.CallRoute()
            assert await rpcfw.with_options(traffic.till, route=route).wait(30) == "done"
            assert len(route.tried) == 1
        assert traffic.told(EventKind.STALLED) == []
        assert traffic.told(EventKind.DOWN) == [], "nor was the client sent away for its pings"

    simulate(scenario, 1)


def test_calls_are_not_moved_if_every_server_hangs() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation)
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(1, 100)
            for name in SERVERS:
                simulation.pause(name)
            await traffic.call(3, 100)
            for name in SERVERS:
                simulation.resume(name)
            await asyncio.gather(*traffic.calls)
        assert traffic.failed == []

    simulate(scenario, 1)


def test_moving_calls_from_stalled_servers_is_limited_by_a_budget() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, RoundRobin(), timeout_s=60)
        moved = 0
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            for number in range(30):
                routes = [rpcfw.CallRoute() for _ in range(30)]
                calls = [
                    asyncio.create_task(rpcfw.with_options(traffic.till, route=route).price(1))
                    for route in routes
                ]
                simulation.pause(SERVERS[number % 3])
                await asyncio.sleep(3)
                simulation.resume(SERVERS[number % 3])
                await asyncio.gather(*calls)
                moved += sum(route.moved for route in routes)
        assert 50 <= moved <= 50 + 0.1 * 900

    simulate(scenario, 1)


def test_a_peer_is_given_more_time_where_its_answers_were_slow_lately() -> None:
    silence, stalls = Silence(), []
    for number in range(4):
        asked_at = 10.0 * number
        silence.pinged(asked_at, 1.0)
        for tick in range(1, 6):  # the answer comes after a second
            silence.check(
                asked_at + 0.2 * tick, asked_at + 1.0 if tick == 5 else asked_at - 1, 0.0, has_calls=True
            )
            stalls.append(silence.stalled)
    assert stalls[:5] == [False, True, True, True, False]
    assert not any(stalls[5:])


def test_pings_of_a_silent_peer_come_early_once_and_not_twice_in_a_row() -> None:
    silence = Silence()
    silence.pinged(0.0, 1.0)
    assert silence.may_ping(0.3, 1.0)
    silence.pinged(0.3, 1.0)
    assert not silence.may_ping(1.2, 1.0)
    assert silence.may_ping(1.3, 1.0)


def test_calls_queued_at_a_hung_server_move_to_another() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, RoundRobin(), streams=4, timeout_s=60)
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(1, 100)
            simulation.pause("s2")
            began = simulation.elapsed_s
            await asyncio.gather(*(traffic.till.price(number) for number in range(60)))
            assert simulation.elapsed_s - began < 5

    simulate(scenario, 1)


def test_non_idempotent_calls_leave_the_queue_of_a_hung_server() -> None:
    async def scenario(simulation: Simulation) -> None:
        traffic = SteadyLoad(simulation, RoundRobin(), streams=4, timeout_s=5)
        async with traffic.client as client:
            await client.ready(Till, nodes=3)
            await traffic.call(1, 100)
            simulation.pause("s2")
            sales = [traffic.till.sell(number) for number in range(1_000_000, 1_000_060)]
            outcomes = await asyncio.gather(*sales, return_exceptions=True)
            simulation.resume("s2")
        lost = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        assert len(lost) == 4, "these were sent, and may have run"
        assert max(traffic.ran.values()) == 1

    simulate(scenario, 1)
