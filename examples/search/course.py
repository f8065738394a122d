"""The demo scenario: switch balancers, then pause, fail, restart and kill servers under load.

Each stage waits for an expected event instead of a fixed time. `WITHIN_S` is the timeout for each wait.
"""

import asyncio
import contextlib
import dataclasses
import random
import signal
from collections.abc import AsyncIterator, Callable, Sequence

import rpcfw
from examples.search.cluster import SearchProcess
from examples.search.fleet import Fleet
from examples.search.timeline import Timeline
from examples.search.traffic import Traffic, Turn
from examples.search.trouble import SLOW_S, Behaviour
from rpcfw.balancer import Balancer, LeastInFlight, Node, PowerOfTwo, RoundRobin, SmoothWeighted

WITHIN_S = 60.0
CALLS_PER_TURN = 40
"""Minimum number of completed calls before the demo switches to the next balancer."""
_LOOK_S = 0.001


class PartFailed(RuntimeError):
    """A stage of the demo timed out while waiting for an expected event."""


class SwitchableBalancer:
    """A balancer that delegates to another balancer, which can be replaced at runtime."""

    def __init__(self) -> None:
        self.balancer: Balancer = PowerOfTwo()

    def pick(self, nodes: Sequence[Node], call: rpcfw.Call) -> Node:
        return self.balancer.pick(nodes, call)


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The settings for one balancer run.

    Attributes:
        name: the balancer's name in the report.
        make: factory for the balancer.
        slow: whether one server is slowed down during the run.
    """

    name: str
    make: Callable[[], Balancer]
    slow: bool = False


PLANS = (
    Plan("round robin", RoundRobin),
    Plan("smooth weighted", SmoothWeighted),
    Plan("round robin", RoundRobin, slow=True),
    Plan("least in flight", LeastInFlight, slow=True),
    Plan("power of two", PowerOfTwo, slow=True),
)


@dataclasses.dataclass(frozen=True, slots=True)
class DemoContext:
    """The objects shared by all stages of the demo."""

    servers: Sequence[SearchProcess]
    traffic: Traffic
    fleet: Fleet
    timeline: Timeline
    switch: SwitchableBalancer


class Course:
    """Runs the stages of the demo in order while the callers generate load.

    Attributes:
        turns: each plan and its results.
    """

    def __init__(self, stage: DemoContext, seconds: float, rng: random.Random) -> None:
        self.turns: list[tuple[Plan, Turn]] = []
        self._servers, self._traffic = stage.servers, stage.traffic
        self._fleet, self._timeline = stage.fleet, stage.timeline
        self._switch = stage.switch
        self._seconds = seconds
        self._rng = rng
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Run all stages. Raises PartFailed or ServerFailed if a stage cannot continue."""
        async with asyncio.TaskGroup() as tasks:
            asking = tasks.create_task(self._traffic.run())
            try:
                await self._as_usual(
                    "Normal operation: the client has discovered all servers in the registry"
                )
                for plan in PLANS:
                    await self._take_turn(plan)
                self._switch.balancer = LeastInFlight()  # sends calls to a server as soon as it recovers
                await self._lose_heartbeats(self._servers[1])
                await self._open_breaker(self._servers[2])
                await self._restart_all()
                await self._kill(self._rng.choice(self._servers))
                await self._as_usual("Back to normal operation")
            finally:
                self._traffic.stop()
            await asking
        self._timeline.tell("all calls have finished")

    async def _as_usual(self, part: str) -> None:
        self._timeline.begin(part)
        await asyncio.sleep(self._seconds)

    async def _take_turn(self, plan: Plan) -> None:
        slow = self._servers[-1]
        before = f"server {slow.node} is {SLOW_S * 1000:.0f} ms slower: " if plan.slow else ""
        self._timeline.begin(f"Load balancing: {before}{plan.name}")
        self._switch.balancer = plan.make()
        slow.tell(Behaviour.SLOW if plan.slow else Behaviour.HEALTHY)
        self._traffic.turn = turn = Turn()
        begun = self._loop.time()
        async with self._patience(f"not enough calls completed with {plan.name}"):
            await asyncio.sleep(self._seconds)
            while turn.by_node.total() < CALLS_PER_TURN:  # noqa: ASYNC110  rarely has to wait
                await asyncio.sleep(_LOOK_S)
        turn.seconds = self._loop.time() - begun
        self._traffic.turn = None
        self.turns.append((plan, turn))
        slow.tell(Behaviour.HEALTHY)
        shares = (f"{server.node} {_percent(turn, server.node)} %" for server in self._servers)
        self._timeline.tell(f"{turn.by_node.total():,} calls: {', '.join(shares)}")

    async def _lose_heartbeats(self, server: SearchProcess) -> None:
        node = server.node
        self._timeline.begin(f"Heartbeats: server {node} is paused and stops responding (SIGSTOP)")
        await self._until_busy(server)
        lost = self._fleet.expect(rpcfw.EventKind.DOWN, node)
        server.send(signal.SIGSTOP)
        stopped_at = self._timeline.elapsed_s
        self._timeline.tell(
            f"server {node} (pid {server.pid}) is paused; calls in flight: {self._fleet.in_flight(node)}"
        )
        async with self._patience(f"server {node} was not marked as down"):
            lost_at = await lost
        self._timeline.tell(
            f"server {node} is marked as down {lost_at - stopped_at:.1f} s after it was paused"
        )
        await asyncio.sleep(self._seconds / 2)
        self._timeline.tell(f"resuming server {node} (SIGCONT)")
        server.send(signal.SIGCONT)
        await self._until_back(server)

    async def _open_breaker(self, server: SearchProcess) -> None:
        node = server.node
        self._timeline.begin(f"Circuit breaker: server {node} starts failing all calls")
        kind = rpcfw.EventKind.BREAKER
        opened, closed = (self._fleet.expect(kind, node, text) for text in ("-> open", "-> closed"))
        server.tell(Behaviour.FAILING)
        async with self._patience(f"the circuit breaker of server {node} did not open"):
            await opened
        self._timeline.tell(f"calls now go to the other servers; restoring server {node}")
        server.tell(Behaviour.HEALTHY)
        async with self._patience(f"the circuit breaker of server {node} did not close"):
            await closed
        await self._until_back(server)

    async def _restart_all(self) -> None:
        self._timeline.begin("Rolling restart: each server shuts down gracefully in turn (SIGTERM)")
        for server in self._servers:
            async with self._patience(f"server {server.node} did not exit"):
                server.terminate()
                await server.gone()
            await self._start_again(server, f"server {server.node} has shut down")

    async def _kill(self, server: SearchProcess) -> None:
        node = server.node
        self._timeline.begin(f"Crash: kill -9 of a random server ({node})")
        await self._until_busy(server)
        lost = self._fleet.expect(rpcfw.EventKind.DOWN, node)
        server.kill()
        self._timeline.tell(
            f"SIGKILL to server {node} (pid {server.pid}); calls in flight: {self._fleet.in_flight(node)}"
        )
        async with self._patience(f"the client did not detect the crash of server {node}"):
            await lost
            await server.gone()
        await asyncio.sleep(self._seconds / 2)
        await self._start_again(server, f"server {node} has exited")

    async def _start_again(self, server: SearchProcess, why: str) -> None:
        up = self._fleet.expect(rpcfw.EventKind.UP, server.node)
        async with self._patience(f"server {server.node} did not restart"):
            await server.start()
            self._timeline.tell(f"{why}; restarting it (pid {server.pid})")
            await server.served()
            await up
        await self._until_back(server)

    async def _until_back(self, server: SearchProcess) -> None:
        async with self._patience(f"server {server.node} did not answer any calls"):
            await self._traffic.answer_of(server.node)
        self._timeline.tell(f"server {server.node} is serving calls again at {server.address}")

    async def _until_busy(self, server: SearchProcess) -> None:
        async with self._patience(f"server {server.node} did not receive any calls"):
            while not self._fleet.in_flight(server.node):  # noqa: ASYNC110  there is no event for this
                await asyncio.sleep(_LOOK_S)

    @contextlib.asynccontextmanager
    async def _patience(self, problem: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(WITHIN_S):
                yield
        except TimeoutError:
            raise PartFailed(f"{problem} within {WITHIN_S:g} s; the machine may be overloaded") from None


def _percent(turn: Turn, node: str) -> str:
    return f"{100 * turn.by_node[node] / max(1, turn.by_node.total()):.1f}"
