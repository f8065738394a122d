"""Simulation: a cluster of simulated hosts with its loop, network and trace, on which a scenario runs.

The scenario runs on a host named ``test``, and can make calls like any client. It crashes, separates and pauses other
hosts through the simulation, which also implements the cluster of a `Nemesis`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, TypeVar

from rpcfw._client.client import Client
from rpcfw._core.call import Handler
from rpcfw.testing._faults.duplicates import LATER_S, Duplicates
from rpcfw.testing._faults.nemesis import Nemesis
from rpcfw.testing._faults.schedule import Schedule
from rpcfw.testing._host import Host, Main
from rpcfw.testing._loop.clock import START_S, context_on
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._loop.trace import Trace
from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._network.conditions import Conditions, Delay
from rpcfw.testing._network.network import Network

T = TypeVar("T")
Group = str | Iterable[str]
SCENARIO = "test"
"""The host that the scenario runs on."""


class Simulation:
    """One run.

    Args:
        seed: of all randomness; the same seed gives the same run.
        permute: run ready tasks in a random order.
        conditions: of the network.
        limit_s: virtual seconds after which the run fails.
        keep_events: number of events that the trace keeps in memory.

    Attributes:
        loop: the event loop.
        network: the network under it.
        trace: the record of events.
        rng: source of randomness for the scenario.
        hosts: by name.
        schedules: the faults that were injected, for reports of failures.
        fails_on: types of errors that end the run when a handler raises them; none by default.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        permute: bool = True,
        conditions: Conditions | None = None,
        limit_s: float | None = 86_400.0,
        keep_events: int = 100_000,
    ) -> None:
        self.seed = seed
        self.loop = SimLoop(seed, permute=permute, limit_s=limit_s)
        self.trace = Trace(self.loop.global_time, keep=keep_events)
        self.network = Network(self.loop.rng("network"), trace=self.trace, default=conditions)
        self.loop.network = self.network
        self.rng = self.loop.rng("scenario")
        self.hosts: dict[str, Host] = {}
        self.schedules: list[Schedule] = []
        self.fails_on: type[BaseException] | tuple[type[BaseException], ...] = ()
        self._duplicates = Duplicates(self.loop.rng("duplicates"), self.trace)
        self._waiting: dict[str, list[asyncio.Future[None]]] = {}
        self._failure: asyncio.Future[BaseException] | None = None

    @property
    def elapsed_s(self) -> float:
        """True seconds since the start."""
        return self.loop.global_time() - START_S

    def host(self, name: str, main: Main | None = None) -> Host:
        """The host of that name, which is created at the first call. With `main` it runs that at once."""
        host = self.hosts.get(name)
        if host is None:
            host = Host(name, self.loop, self.network, self.loop.rng(f"disk of {name}"), self)
            self.hosts[name] = host
        if main is not None:
            host.run(main)
        return host

    def run(self, scenario: Callable[[Simulation], Coroutine[Any, Any, T]]) -> T:
        """Run a scenario, cancel the tasks that it leaves, and return its result. Call it once.

        The `random` module is seeded during the run, and restored afterwards.
        """
        _refuse_in_coroutines()
        before = random.getstate()
        random.seed(f"{self.seed}/random")
        try:
            with steady_garbage():
                try:
                    return self.loop.run_until_complete(self._play(scenario))
                finally:
                    for host in self.hosts.values():
                        host.resume()
                    self.loop.finish()
                    for host in self.hosts.values():
                        host.close_files()
        finally:
            random.setstate(before)

    async def _play(self, scenario: Callable[[Simulation], Coroutine[Any, Any, T]]) -> T:
        playing = self.host(SCENARIO).call(lambda: scenario(self))
        self._failure = failure = self.loop.create_future()
        await asyncio.wait([playing, failure], return_when=asyncio.FIRST_COMPLETED)
        if failure.done():
            raise failure.result()
        return await playing

    # ------------------------------------------------------------------------------- what happens to the cluster

    async def crash(self, host: str) -> None:
        """Cut a host's power."""
        self.hosts[host].crash()

    async def restart(self, host: str) -> None:
        """Switch a host on again after a crash."""
        self.hosts[host].restart()

    def crash_at(self, host: str, point: str) -> None:
        """Cut a host's power when its code next reaches this `crash_point`."""
        self._waiting.setdefault(host, []).append(self.hosts[host].crash_at(point))

    async def pass_points(self, host: str) -> bool:
        """Remove the crash points of a host, and switch it on again if it is down; whether it was."""
        for crashed in self._waiting.pop(host, ()):
            crashed.cancel()
        was_down = not self.hosts[host].is_up
        if was_down:
            self.hosts[host].restart()
        return was_down

    def pause(self, host: str) -> None:
        """Stop a host's processor."""
        self.hosts[host].pause()

    def resume(self, host: str) -> None:
        """Continue after `pause`."""
        self.hosts[host].resume()

    def partition(self, group_a: Group, group_b: Group, one_way: bool = False) -> None:
        """Lose all messages between two groups of hosts, or with `one_way` only those from the first."""
        self.network.partition(group_a, group_b, one_way)

    def heal(self, group_a: Group = (), group_b: Group = ()) -> None:
        """Let messages pass between two groups again, both ways; between all hosts when none are given."""
        self.network.heal(group_a, group_b)

    def slow(self, host: str, factor: float) -> None:
        """Make a host's network slower by this factor; 1 is normal."""
        self.network.slow(host, factor)

    def drift(self, host: str, rate: float) -> None:
        """Let a host's clock run at this rate, in seconds per true second; 1 is correct."""
        self.hosts[host].drift(rate)

    def lossy(self, probability: float) -> None:
        """Lose additional messages everywhere with this probability; 0 is normal."""
        self.network.lossy(probability)

    def duplicate_calls(self, probability: float, after_s: Delay | float = LATER_S) -> None:
        """Let unary calls arrive twice with this probability, as if their client had repeated them; 0 is normal.

        The second one comes `after_s` later over another connection, whatever has happened to the first one and its
        client.
        """
        if not 0 <= probability <= 1:
            raise ValueError(f"probability={probability!r} must be 0.0 to 1.0")
        self._duplicates.probability, self._duplicates.after_s = probability, after_s

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the handler that makes the attempts of a client on a host; see `duplicate_calls`."""
        return self._duplicates.around_attempts(handler, client)

    def record(self, kind: str, host: str, text: str = "") -> None:
        """Record a fault, for the nemesis or a scenario. Its effects are recorded where they occur."""
        self.trace.record("note", host, f"{kind}: {text}" if text else kind)

    def saw(self, kind: str, host: str, text: str = "") -> None:
        """Record an event of a host."""
        self.trace.record(kind, host, text)

    def failed(self, host: str, error: BaseException) -> None:
        """End the run with an error of the main function of a host."""
        self.trace.record("failed", host, f"{type(error).__name__}: {error}")
        if self._failure is not None and not self._failure.done():
            self._failure.set_result(error)

    def raised(self, host: str, error: BaseException) -> None:
        """A handler has raised an error that its interface does not declare: end the run if `fails_on` has its type."""
        if isinstance(error, self.fails_on):
            self.failed(host, error)

    def faults(self) -> str:
        """The schedules that were injected, as text for `Schedule.parse`; empty without any."""
        return "\n\n".join(str(schedule) for schedule in self.schedules)

    def inject(self, schedule: Schedule) -> asyncio.Task[None]:
        """Begin to inject the faults of a schedule. The task ends when the last one has been undone."""
        self.schedules.append(schedule)
        run = Nemesis().run(self, schedule)
        return self.loop.create_task(run, name="nemesis", context=context_on(None))


def simulate(
    scenario: Callable[[Simulation], Coroutine[Any, Any, T]],
    seed: int = 0,
    *,
    permute: bool = True,
    conditions: Conditions | None = None,
    limit_s: float | None = 86_400.0,
) -> T:
    """Run a scenario on a new cluster. The same seed gives the same run.

    Errors of the scenario are raised with a note that has the seed and the faults that were injected.
    """
    _refuse_in_coroutines()
    simulation = Simulation(seed, permute=permute, conditions=conditions, limit_s=limit_s)
    try:
        return simulation.run(scenario)
    except Exception as error:
        faults = simulation.faults()
        error.add_note(f"seed {seed}, faults:\n{faults}" if faults else f"seed {seed}")
        raise


def _refuse_in_coroutines() -> None:
    if asyncio._get_running_loop() is not None:
        raise RuntimeError(
            "a simulation runs a loop of its own: run it from synchronous code, not from a coroutine"
        )
