"""A simulated host with its own disk and clock. A host can be crashed, restarted, paused and stopped.

In a crash, the host's connections are dropped, its disk may lose unsynced data, and its code stops without running any
cleanup. Modelled on FoundationDB's simulated machines (Zhou et al., SIGMOD 2021).
"""

import asyncio
import gc
import random
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Protocol

from rpcfw._client.client import Client
from rpcfw._core.call import Handler
from rpcfw.testing._disk.disk import Disk
from rpcfw.testing._loop.clock import START_S, context_on, current_host
from rpcfw.testing._loop.discarding import discard
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._network.network import Network

Main = Callable[["Host"], Coroutine[Any, Any, Any]]
"""The main function of a host, which is called again after each restart."""


class Crashed(Exception):
    """Raised when you await a result from a host that crashed before producing it."""


class PowerLoss(asyncio.CancelledError):
    """Raised by `crash_point` to abort the running code when a simulated crash is triggered.

    Any cleanup code that runs as the stack unwinds cannot affect the disk or the network.
    """


class Watcher(Protocol):
    """The interface through which hosts report events and errors to the simulation."""

    def saw(self, kind: str, host: str, text: str = "") -> None:
        """Record a host event in the trace."""

    def failed(self, host: str, error: BaseException) -> None:
        """Handle an error raised by a host's main function."""

    def raised(self, host: str, error: BaseException) -> None:
        """Handle an undeclared exception raised by an RPC method on a simulated host."""

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the function that sends an RPC client's requests, so that the simulation can duplicate them."""
        ...


class Life:
    """The state of a simulated host from one boot to the next crash, including its tasks, timers and callbacks.

    This is the object that `current_host()` returns. The rest of rpcfw cannot import this package, so it calls `reach`,
    `raised` and `around_attempts` through `rpcfw.crash_points`.
    """

    # host: the host.
    # disk: a view of the host's disk that stops working when the host crashes or stops.
    # dead: whether the host has crashed or stopped. If True, the event loop no longer runs its code.
    # mains: the tasks that were started with `Host.run` or `Host.call`.
    # results: the futures for the results of those tasks.
    # left: the objects to discard after a crash, without running their cleanup code.

    def __init__(self, host: Host, disk: Disk) -> None:
        self.host = host
        self.disk = disk.mounted(lambda: not self.dead)
        self.dead = False
        self.mains: set[asyncio.Task[Any]] = set()
        self.results: set[asyncio.Future[Any]] = set()
        self.left: list[Any] = []

    def __repr__(self) -> str:
        return f"<life of {self.name}{', over' if self.dead else ''}>"

    @property
    def name(self) -> str:
        """The host's name."""
        return self.host.name

    def reach(self, point: str) -> None:
        """Crash the host if a crash was scheduled at this point with `Host.crash_at`."""
        if not self.dead and point in self.host._armed:
            self.host.reach(point)

    def raised(self, error: BaseException) -> None:
        """Report an RPC method's undeclared exception to the simulation, unless the host has crashed."""
        if not self.dead:
            self.host.raised(error)

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the function that sends an RPC client's requests, so that the simulation can duplicate them."""
        return self.host.around_attempts(handler, client)

    def local(self, true_s: float, /) -> float:
        """Convert a time on the simulation's clock to the time on this host's clock, which may drift."""
        # This is `Host.local`, inlined because it runs for every call of `loop.time()`.
        host = self.host
        return host._local_base_s + (true_s - host._global_base_s) * host._rate

    def true(self, local_s: float, /) -> float:
        """Convert a time on this host's clock, which may drift, to the time on the simulation's clock."""
        return self.host.true(local_s)


class Host:
    """One machine in a simulated cluster. Create it with `Simulation.host`.

    Attributes:
        name: the host name, for use in URLs such as `tcp://name:7000`.
        crashes: the number of times the host has crashed.

    Example:
        ```python
        host = simulation.host("orders", main)
        await asyncio.sleep(1)
        host.crash()
        host.restart()
        ```
    """

    def __init__(
        self, name: str, loop: SimLoop, network: Network, rng: random.Random, watcher: Watcher
    ) -> None:
        self.name = name
        self._disk = Disk(rng)
        self.crashes = 0
        self._loop = loop
        self._network = network
        self._watcher = watcher
        self._address = network.host(name).address
        self._main: Main | None = None
        self._life: Life | None = None
        self._paused = False
        # The futures that `crash_at` has returned, by crash point.
        self._armed: dict[str, list[asyncio.Future[None]]] = {}
        # The clock's rate, and the global and local times at which it was last changed.
        self._rate = 1.0
        self._global_base_s = START_S
        self._local_base_s = START_S

    def __repr__(self) -> str:
        state = "paused" if self._paused else "up"
        if self._life is None:
            state = "down"
        return f"<Host {self.name} ({self._address}), {state}>"

    @property
    def is_up(self) -> bool:
        """Whether the host is powered on. This is also True while the host is paused."""
        return self._life is not None

    @property
    def disk(self) -> Disk:
        """The host's disk.

        Synced data survives a crash. A `Disk` object that the host's code obtained before a crash cannot be used
        afterwards, so access `host.disk` again after a restart.
        """
        life = current_host()
        return life.disk if isinstance(life, Life) and life.host is self else self._disk

    # ------------------------------------------------------------------------------------------- the clock

    def local(self, true_s: float) -> float:
        """Convert a time on the simulation's clock to the time on this host's clock, which may drift."""
        return self._local_base_s + (true_s - self._global_base_s) * self._rate

    def true(self, local_s: float) -> float:
        """Convert a time on this host's clock, which may drift, to the time on the simulation's clock."""
        return self._global_base_s + (local_s - self._local_base_s) / self._rate

    def drift(self, rate: float) -> None:
        """Simulate clock drift by running the host's clock at `rate` times normal speed."""
        if not rate > 0:
            raise ValueError(f"rate must be a positive number, got {rate!r}")
        now = self._loop.global_time()
        self._local_base_s = self.local(now)
        self._global_base_s = now
        self._rate = rate
        if self._life is not None:
            self._loop.clock_changed(self._life)

    # ------------------------------------------------------------------------------------------ lifecycle

    def run(self, main: Main) -> asyncio.Future[Any]:
        """Run `main(host)` on this host, now and after each restart. The host is powered on if necessary.

        An exception raised by `main` fails the whole simulation.

        Returns:
            A future for the result of `main`. Awaiting the future raises `Crashed` if the host crashes first.
        """
        self._main = main
        result = self._start(main, f"main of {self.name}")
        result.add_done_callback(self._main_ended)
        return result

    def call[T](self, function: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Future[T]:
        """Run a coroutine function once on this host, and return a future for its result.

        Unlike with `run`, an exception is raised through the future and does not fail the simulation.
        """
        return self._start(lambda _: function(), f"call on {self.name}")

    def _start(self, main: Main, name: str) -> asyncio.Future[Any]:
        if self._life is None:
            self._life = Life(self, self._disk)
            self._disk.powered = True
            if not self._network.host(self.name).alive:
                self._network.restore(self.name)
        result: asyncio.Future[Any] = self._loop.create_future()
        context = context_on(self._life)
        task = self._loop.create_task(main(self), name=name, context=context)
        self._life.results.add(result)
        result.add_done_callback(self._life.results.discard)
        self._life.mains.add(task)  # asyncio itself keeps no reference to tasks
        task.add_done_callback(self._life.mains.discard)
        # An empty context belongs to no host, so the result is delivered even if the calling host is paused or crashes.
        task.add_done_callback(lambda ended: _copy_outcome(ended, result), context=Context())
        return result

    def _main_ended(self, result: asyncio.Future[Any]) -> None:
        error = None if result.cancelled() else result.exception()
        if error is not None and not isinstance(error, Crashed):
            self._watcher.failed(self.name, error)

    def crash(self, *, torn: bool = True, bit_rot: float | None = None) -> None:
        """Simulate a power failure. The host's connections are dropped, and unsynced data on its disk may be lost.

        None of the host's code runs afterwards, including `finally` blocks, callbacks and `__del__` methods. `torn` and
        `bit_rot` are passed to `Disk.crash`.
        """
        life = self._life
        if life is None:
            return
        # At a crash point, `reach` has already cut the power.
        if not life.dead:
            self._check_outside(life, "crash")
            self._cut_power(life)
        self.crashes += 1
        self._life, self._paused = None, False
        tasks = self._loop.tasks(life)
        to_discard: list[Any] = [*life.left, *tasks]
        life.left.clear()
        for line in self._disk.crash(torn=torn, bit_rot=bit_rot):
            self._watcher.saw("disk", self.name, line)
        self._disk.powered = False  # code on other hosts must not use the disk either
        coroutine_closers = [_forget(task) for task in tasks]
        life.mains.clear()
        # `discard` can only skip the finalizers of objects to which it holds the last reference.
        del tasks
        discard(coroutine_closers, to_discard)
        for result in [*life.results]:
            if not result.done():  # a completed future stays in `results` until its callbacks run
                result.set_exception(Crashed(f"{self.name} crashed"))
                result.exception()  # mark the exception as retrieved

    def _cut_power(self, life: Life) -> None:
        # Collect existing garbage while its finalizers can still run, because `discard` would skip them.
        gc.collect()
        self._watcher.saw("crash", self.name)
        life.dead = True
        life.left += [*self._network.cut(self.name), *self._loop.bury(life)]

    def crash_at(self, point: str) -> asyncio.Future[None]:
        """Crash the host when its code next reaches `crash_point(point)`.

        Returns:
            A future that completes after the crash. Cancel it to prevent the crash.
        """
        crashed: asyncio.Future[None] = self._loop.create_future()
        self._armed.setdefault(point, []).append(crashed)
        return crashed

    def reach(self, point: str) -> None:
        """Crash the host and raise `PowerLoss` if a crash was scheduled at this point with `crash_at`."""
        waiting = [crashed for crashed in self._armed.pop(point, ()) if not crashed.done()]
        life = self._life
        if life is None or not waiting:
            return
        self._cut_power(life)
        self._watcher.saw("crash_point", self.name, point)
        # The host's code is still running and cannot be destroyed yet, so finish the crash from outside the host.
        self._loop.call_soon(self._crash_at_point, waiting, context=context_on(None))
        raise PowerLoss(point)

    def raised(self, error: BaseException) -> None:
        """Report an undeclared exception from an RPC method on this host to the simulation."""
        self._watcher.raised(self.name, error)

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the function that sends an RPC client's requests, so that the simulation can duplicate them."""
        return self._watcher.around_attempts(handler, client)

    def _crash_at_point(self, waiting: list[asyncio.Future[None]]) -> None:
        self.crash()
        for crashed in waiting:
            if not crashed.done():
                crashed.set_result(None)

    def close_files(self) -> None:
        """Close all files at the end of the simulation."""
        self._disk.close()

    def restart(self) -> asyncio.Future[Any]:
        """Power the host on after a crash or stop, and run its main function again.

        Raises:
            RuntimeError: if the host is already up or has no main function.
        """
        if self._life is not None:
            raise RuntimeError(
                f"{self.name} is already running; call `crash()` or `stop()` before restarting it"
            )
        if self._main is None:
            raise RuntimeError(f"{self.name} has no main function; call `run(main)` first")
        self._watcher.saw("restart", self.name)
        return self.run(self._main)

    def pause(self) -> None:
        """Suspend the host, as SIGSTOP does. The network still delivers data to its buffers."""
        if self._life is not None and not self._paused:
            self._paused = True
            self._watcher.saw("pause", self.name)
            self._loop.hold(self._life)

    def resume(self) -> None:
        """Resume the host after `pause`."""
        if self._life is not None and self._paused:
            self._paused = False
            self._watcher.saw("resume", self.name)
            self._loop.release(self._life)

    async def stop(self) -> None:
        """Shut the host down gracefully, as SIGTERM does: cancel its tasks, wait for them, and power it off.

        Call this from outside the host.
        """
        life = self._life
        if life is None:
            return
        self._check_outside(life, "stop")
        self.resume()
        while tasks := self._loop.tasks(life):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        # Unlike a crash, a graceful stop runs finalizers.
        gc.collect()
        self._watcher.saw("stop", self.name)
        self._life, life.dead = None, True
        discard([], [*self._network.cut(self.name), *self._loop.bury(life)])

    def _check_outside(self, life: Life, what: str) -> None:
        if current_host() is life:
            raise RuntimeError(
                f"{self.name} cannot {what} itself; call {what}() from outside the host, for example in the "
                "scenario function"
            )


def _forget(task: asyncio.Task[Any]) -> Callable[[], object]:
    """Remove a task from asyncio's set of tasks, and return a function that closes the task's coroutine."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # the task is dropped on purpose
    asyncio.tasks._unregister_task(task)
    coroutine = task.get_coro()
    assert coroutine is not None  # only a finished task has none
    return coroutine.close


def _copy_outcome(task: asyncio.Task[Any], result: asyncio.Future[Any]) -> None:
    if result.done():
        return
    if task.cancelled():
        result.cancel()
    elif (error := task.exception()) is not None:
        result.set_exception(error)
    else:
        result.set_result(task.result())
