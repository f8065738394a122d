"""`Simulation`, a cluster of simulated hosts with an event loop, a network and a trace.

The scenario runs on a host named `test` and can make calls like any client. It uses the simulation to crash, partition
and pause other hosts. `Nemesis` uses the same methods to inject scheduled faults.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from rpcfw._client.client import Client
from rpcfw._core.call import Handler
from rpcfw._core.runtime.running_loop import running_loop
from rpcfw.testing._faults.duplicates import LATER_S, Duplicates
from rpcfw.testing._faults.nemesis import Nemesis
from rpcfw.testing._faults.schedule import Schedule
from rpcfw.testing._host import Host, Main
from rpcfw.testing._loop.clock import START_S, context_on
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._loop.trace import Trace
from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._network.conditions import Conditions, Delay
from rpcfw.testing._network.network import Group, Network

SCENARIO = "test"
"""The host that the scenario runs on."""


class Simulation:
    """A simulated cluster that runs one scenario in virtual time.

    You usually get one from `simulate` or from the `simulation` pytest fixture.

    Args:
        seed: the seed for all randomness. The same seed produces the same run.
        permute: whether to run ready tasks in a random order.
        conditions: the default network conditions.
        limit_s: the virtual time in seconds after which the run fails, or None for no limit.
        keep_events: the number of trace events to keep in memory.

    Attributes:
        loop: the event loop.
        network: the simulated network.
        trace: the recorded events.
        rng: a seeded random generator for the scenario.
        hosts: the hosts by name.
        schedules: the fault schedules injected so far, which are shown in failure reports.
        fails_on: exception types that fail the run if a handler raises them. Empty by default.

    Example:
        ```python
        async def scenario(simulation: Simulation) -> None:
            simulation.host("orders", main)
            await asyncio.sleep(1)
            await simulation.crash("orders")
            await simulation.restart("orders")

        Simulation(seed=1).run(scenario)
        ```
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
        # For each host, the futures of the crashes scheduled with `crash_at`, which `pass_points` cancels.
        self._scheduled_crashes: dict[str, list[asyncio.Future[None]]] = {}
        self._failure: asyncio.Future[BaseException] | None = None

    @property
    def elapsed_s(self) -> float:
        """The virtual time since the start, in seconds."""
        return self.loop.global_time() - START_S

    def host(self, name: str, main: Main | None = None) -> Host:
        """Return the host with this name, creating it if necessary. If you pass `main`, the host starts running it."""
        host = self.hosts.get(name)
        if host is None:
            host = Host(name, self.loop, self.network, self.loop.rng(f"disk of {name}"), self)
            self.hosts[name] = host
        if main is not None:
            host.run(main)
        return host

    def run[T](self, scenario: Callable[[Simulation], Coroutine[Any, Any, T]]) -> T:
        """Run a scenario and return its result. This method can only be called once.

        Tasks that are still running when the scenario ends are cancelled. The `random` module is seeded during the run
        and restored afterwards.
        """
        _refuse_in_coroutines()
        before = random.getstate()
        random.seed(f"{self.seed}/random")
        try:
            with steady_garbage():
                try:
                    return self.loop.run_until_complete(self._play(scenario))
                finally:
                    # The tasks of a paused host could not handle the cancellation in `finish`.
                    for host in self.hosts.values():
                        host.resume()
                    self.loop.finish()
                    for host in self.hosts.values():
                        host.close_files()
        finally:
            random.setstate(before)

    async def _play[T](self, scenario: Callable[[Simulation], Coroutine[Any, Any, T]]) -> T:
        playing = self.host(SCENARIO).call(lambda: scenario(self))
        self._failure = failure = self.loop.create_future()
        await asyncio.wait([playing, failure], return_when=asyncio.FIRST_COMPLETED)
        if failure.done():
            raise failure.result()
        return await playing

    # ------------------------------------------------------------------------------- faults

    async def crash(self, host: str) -> None:
        """Simulate a power failure on a host."""
        self.hosts[host].crash()

    async def restart(self, host: str) -> None:
        """Restart a host after a crash."""
        self.hosts[host].restart()

    def crash_at(self, host: str, point: str) -> None:
        """Crash a host the next time its code calls `crash_point(point)`."""
        self._scheduled_crashes.setdefault(host, []).append(self.hosts[host].crash_at(point))

    async def pass_points(self, host: str) -> bool:
        """Cancel any crashes that were scheduled for a host with `crash_at`.

        If the host is down, restart it and return True.
        """
        for crashed in self._scheduled_crashes.pop(host, ()):
            crashed.cancel()
        was_down = not self.hosts[host].is_up
        if was_down:
            self.hosts[host].restart()
        return was_down

    def pause(self, host: str) -> None:
        """Suspend a host, as SIGSTOP does."""
        self.hosts[host].pause()

    def resume(self, host: str) -> None:
        """Resume a paused host."""
        self.hosts[host].resume()

    def partition(self, group_a: Group, group_b: Group, one_way: bool = False) -> None:
        """Drop all messages between two groups of hosts, or only those from `group_a` if `one_way` is set."""
        self.network.partition(group_a, group_b, one_way)

    def heal(self, group_a: Group = (), group_b: Group = ()) -> None:
        """Restore communication between two groups in both directions, or between all hosts by default."""
        self.network.heal(group_a, group_b)

    def slow(self, host: str, factor: float) -> None:
        """Multiply a host's network latency by `factor`. Pass 1 to restore normal speed."""
        self.network.slow(host, factor)

    def drift(self, host: str, rate: float) -> None:
        """Simulate clock drift by running a host's clock at `rate` times normal speed."""
        self.hosts[host].drift(rate)

    def lossy(self, probability: float) -> None:
        """Add random packet loss with the given probability to the whole network. Pass 0 to disable it."""
        self.network.lossy(probability)

    def duplicate_calls(self, probability: float, after_s: Delay | float = LATER_S) -> None:
        """Deliver unary calls twice with the given probability, to simulate retries. Pass 0 to disable duplication.

        The duplicate arrives `after_s` later over a separate connection, regardless of what happened to the original
        call or its client.
        """
        if not 0 <= probability <= 1:
            raise ValueError(f"probability must be between 0.0 and 1.0, got {probability!r}")
        self._duplicates.probability, self._duplicates.after_s = probability, after_s

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the function that sends an RPC client's requests, so that `duplicate_calls` can send them twice."""
        return self._duplicates.around_attempts(handler, client)

    def record(self, kind: str, host: str, text: str = "") -> None:
        """Add a custom note to the simulation's event trace."""
        self.trace.record("note", host, f"{kind}: {text}" if text else kind)

    def saw(self, kind: str, host: str, text: str = "") -> None:
        """Record a host event in the trace."""
        self.trace.record(kind, host, text)

    def failed(self, host: str, error: BaseException) -> None:
        """Fail the run with an error raised by a host's main function."""
        self.trace.record("failed", host, f"{type(error).__name__}: {error}")
        if self._failure is not None and not self._failure.done():
            self._failure.set_result(error)

    def raised(self, host: str, error: BaseException) -> None:
        """Fail the simulation if an undeclared exception from an RPC method is one of the types in `fails_on`."""
        if isinstance(error, self.fails_on):
            self.failed(host, error)

    def faults(self) -> str:
        """Return the injected fault schedules in the `Schedule.parse` format, or an empty string if there are none."""
        return "\n\n".join(str(schedule) for schedule in self.schedules)

    def inject(self, schedule: Schedule) -> asyncio.Task[None]:
        """Start injecting the faults in a schedule, and return a task that completes when all faults have ended."""
        self.schedules.append(schedule)
        run = Nemesis().run(self, schedule)
        return self.loop.create_task(run, name="nemesis", context=context_on(None))


def simulate[T](
    scenario: Callable[[Simulation], Coroutine[Any, Any, T]],
    seed: int = 0,
    *,
    permute: bool = True,
    conditions: Conditions | None = None,
    limit_s: float | None = 86_400.0,
) -> T:
    """Run a scenario on a new simulated cluster and return its result.

    If the scenario raises an exception, a note with the seed and the injected faults is added to it.

    Args:
        scenario: an async function that takes a `Simulation`.
        seed: the seed for all randomness. The same seed produces the same run.
        permute: whether to run ready tasks in a random order.
        conditions: the default network conditions.
        limit_s: the virtual time in seconds after which the run fails, or None for no limit.

    Example:
        ```python
        async def scenario(simulation: Simulation) -> float:
            await asyncio.sleep(3600)
            return simulation.elapsed_s

        assert simulate(scenario, seed=1) == 3600
        ```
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
    if running_loop() is not None:
        raise RuntimeError(
            "a simulation has its own event loop; run it from synchronous code, not from a coroutine"
        )
