"""A simulated host: a disk, a clock that may be wrong, and processes that crash, restart, pause and stop.

In a crash the host's connections vanish, its disk keeps what was synced, and its code stops without running any further
line. After FoundationDB's simulated machines (Zhou et al., SIGMOD 2021).
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Protocol, TypeVar

from rpcfw._client.client import Client
from rpcfw._core.call import Handler
from rpcfw.testing._disk.disk import Disk
from rpcfw.testing._loop.clock import START_S, context_on, current_host
from rpcfw.testing._loop.discarding import discard
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._network.network import Network

T = TypeVar("T")
Main = Callable[["Host"], Coroutine[Any, Any, Any]]
"""The main function of a host, which is called again after each restart."""


class Crashed(Exception):
    """The host has crashed before there was a result."""


class PowerLoss(asyncio.CancelledError):
    """Ends the code that has reached a crash point. What it still does reaches neither disk nor network."""


class Watcher(Protocol):
    """Is told what happens to hosts."""

    def saw(self, kind: str, host: str, text: str = "") -> None:
        """Note it."""

    def failed(self, host: str, error: BaseException) -> None:
        """The main function of a host has raised an error."""

    def raised(self, host: str, error: BaseException) -> None:
        """A handler on a host has raised an error that its interface does not declare."""

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the handler that makes the attempts of a client on a host."""
        ...


class Life:
    """A host from one start to the next crash. Tasks, timers and callbacks belong to it.

    Attributes:
        host: the host.
        disk: the host's disk, which cannot be used after this life.
        dead: it has lost its power; the loop runs none of its code any more.
        mains: the tasks that were started on it from outside.
        results: the futures for their results.
        left: objects that are to be discarded without running their code.
    """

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
        """Its code has reached a `crash_point`."""
        if not self.dead and point in self.host._armed:
            self.host.reach(point)

    def raised(self, error: BaseException) -> None:
        """A handler on it has raised an error that its interface does not declare."""
        if not self.dead:
            self.host.raised(error)

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the handler that makes the attempts of a client on this host."""
        return self.host.around_attempts(handler, client)

    def local(self, true_s: float, /) -> float:
        """What the host's clock shows at a true time."""
        host = self.host
        return host._local_from + (true_s - host._true_from) * host._rate

    def true(self, local_s: float, /) -> float:
        """When the host's clock shows that time."""
        return self.host.true(local_s)


class Host:
    """One machine of a simulated cluster. Make it with `Simulation.host`.

    Attributes:
        name: its name in URLs, such as ``tcp://name:7000``.
        crashes: number of crashes.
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
        self._armed: dict[str, list[asyncio.Future[None]]] = {}
        self._rate, self._true_from, self._local_from = 1.0, START_S, START_S

    def __repr__(self) -> str:
        state = "down" if self._life is None else "paused" if self._paused else "up"
        return f"<Host {self.name} ({self._address}), {state}>"

    @property
    def is_up(self) -> bool:
        """Whether it has power, which a paused host has."""
        return self._life is not None

    @property
    def disk(self) -> Disk:
        """Its disk, which keeps synced data over a crash. Code of the host can use it only until the next crash."""
        life = current_host()
        return life.disk if isinstance(life, Life) and life.host is self else self._disk

    # ------------------------------------------------------------------------------------------- the clock

    def local(self, true_s: float) -> float:
        """What its clock shows at a true time."""
        return self._local_from + (true_s - self._true_from) * self._rate

    def true(self, local_s: float) -> float:
        """When its clock shows that time."""
        return self._true_from + (local_s - self._local_from) / self._rate

    def drift(self, rate: float) -> None:
        """Let its clock run at `rate` seconds per true second from now on; 1 is correct."""
        if not rate > 0:
            raise ValueError(f"rate={rate!r} must be above 0: a clock does not stand still or go back")
        now = self._loop.global_time()
        self._local_from, self._true_from, self._rate = self.local(now), now, rate
        if self._life is not None:
            self._loop.clock_changed(self._life)

    # ------------------------------------------------------------------------------------------ life and death

    def run(self, main: Main) -> asyncio.Future[Any]:
        """Run `main(host)` on it, now and after each restart; switch it on if it is off.

        Returns a future for the result of this run, which fails with `Crashed` after a crash. An error that `main`
        raises fails the whole simulation.
        """
        self._main = main
        result = self._start(main, f"main of {self.name}")
        result.add_done_callback(self._main_ended)
        return result

    def call(self, function: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Future[T]:
        """Run one coroutine function on it, such as a client's calls. Its errors are raised to the caller only."""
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
        task.add_done_callback(lambda ended: _pass_on(ended, result), context=Context())
        return result

    def _main_ended(self, result: asyncio.Future[Any]) -> None:
        error = None if result.cancelled() else result.exception()
        if error is not None and not isinstance(error, Crashed):
            self._watcher.failed(self.name, error)

    def crash(self, *, torn: bool = True, bit_rot: float | None = None) -> None:
        """Cut its power: its connections vanish, and its disk keeps only what was synced.

        `torn` and `bit_rot` are those of `Disk.crash`. None of its code runs any more: no ``finally``, no callback, and
        no ``__del__``.
        """
        life = self._life
        if life is None:
            return
        if not life.dead:
            self._check_outside(life, "crash")
            self._cut_power(life)
        self.crashes += 1
        self._life, self._paused = None, False
        tasks = self._loop.tasks(life)
        kept: list[Any] = [*life.left, *tasks]
        life.left.clear()
        for line in self._disk.crash(torn=torn, bit_rot=bit_rot):
            self._watcher.saw("disk", self.name, line)
        self._disk.powered = False  # code that runs elsewhere may not use it either
        closing = [_forget(task) for task in tasks]
        life.mains.clear()
        del tasks  # so that no other reference is left
        discard(closing, kept)
        for result in [*life.results]:
            if not result.done():  # one that has just ended is only removed in the next turn
                result.set_exception(Crashed(f"{self.name} crashed"))
                result.exception()  # there may be nobody who waits for it

    def _cut_power(self, life: Life) -> None:
        gc.collect()  # finalizers of earlier garbage may still run
        self._watcher.saw("crash", self.name)
        life.dead = True
        life.left += [*self._network.cut(self.name), *self._loop.bury(life)]

    def crash_at(self, point: str) -> asyncio.Future[None]:
        """Let it crash when its code next reaches ``crash_point(point)``. The future is done after the crash.

        Cancel the future to let the code pass.
        """
        crashed: asyncio.Future[None] = self._loop.create_future()
        self._armed.setdefault(point, []).append(crashed)
        return crashed

    def reach(self, point: str) -> None:
        """Its code has reached a crash point. Raises PowerLoss if it is to crash there; see `crash_at`."""
        waiting = [crashed for crashed in self._armed.pop(point, ()) if not crashed.done()]
        life = self._life
        if life is None or not waiting:
            return
        self._cut_power(life)
        self._watcher.saw("crash_point", self.name, point)
        self._loop.call_soon(self._crash_at_point, waiting, context=context_on(None))
        raise PowerLoss(point)

    def raised(self, error: BaseException) -> None:
        """A handler on it has raised an error that its interface does not declare."""
        self._watcher.raised(self.name, error)

    def around_attempts(self, handler: Handler, client: Client) -> Handler:
        """Wrap the handler that makes the attempts of a client on this host."""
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
        """Switch it on again after a crash, and run its main function. Raises RuntimeError if it is up."""
        if self._life is not None:
            raise RuntimeError(f"{self.name} is up; crash() or stop() it first")
        if self._main is None:
            raise RuntimeError(f"{self.name} never ran anything; give it a main with run(main)")
        self._watcher.saw("restart", self.name)
        return self.run(self._main)

    def pause(self) -> None:
        """Stop its processor, as SIGSTOP does. The network still delivers into its buffers."""
        if self._life is not None and not self._paused:
            self._paused = True
            self._watcher.saw("pause", self.name)
            self._loop.hold(self._life)

    def resume(self) -> None:
        """Continue after `pause`."""
        if self._life is not None and self._paused:
            self._paused = False
            self._watcher.saw("resume", self.name)
            self._loop.release(self._life)

    async def stop(self) -> None:
        """Cancel all that runs on it, wait for the end, as with SIGTERM, and switch it off. Call it from outside the
        host.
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
        gc.collect()  # finalizers may still run at the end of a process
        self._watcher.saw("stop", self.name)
        self._life, life.dead = None, True
        discard([], [*self._network.cut(self.name), *self._loop.bury(life)])

    def _check_outside(self, life: Life, what: str) -> None:
        if current_host() is life:
            raise RuntimeError(
                f"{self.name} cannot {what} itself: call {what}() from outside, such as the scenario"
            )


def _forget(task: asyncio.Task[Any]) -> Callable[[], object]:
    """Remove a task from asyncio's books. Returns the function that closes its coroutine."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # that is meant
    asyncio.tasks._unregister_task(task)
    return task.get_coro().close


def _pass_on(task: asyncio.Task[Any], result: asyncio.Future[Any]) -> None:
    if result.done():
        return
    if task.cancelled():
        result.cancel()
    elif (error := task.exception()) is not None:
        result.set_exception(error)
    else:
        result.set_result(task.result())
