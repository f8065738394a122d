"""SimLoop: an event loop in which waiting takes no time, and every run with one seed is the same.

Its network methods lead to simulated hosts, so that asyncio and all transports run on it unchanged. The network itself
and the hosts are elsewhere. After trio's MockClock with autojump, and FoundationDB's simulator (Zhou et al.,
"FoundationDB: A Distributed Unbundled Transactional Key Value Store", 2021, 4).
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, Unpack

from rpcfw.testing._loop.clock import context_on, current_host, host_of, settle
from rpcfw.testing._loop.refusals import refusing
from rpcfw.testing._loop.sockets import SimSockets
from rpcfw.testing._loop.tasks import GeneratorsInOrder, SimFuture, SimHandlerTask, SimTask
from rpcfw.testing._loop.virtual import DeadlockError, Stuck, VirtualLoop, steady_garbage

if TYPE_CHECKING:
    from rpcfw.testing._loop.trace import Trace

__all__ = ["DeadlockError", "SimLoop", "Stuck", "run"]

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_EAGER = getattr(asyncio, "eager_task_factory", None)  # from Python 3.12 on
_GRACE_S = 3_600.0
"""How long tasks may take to end after they were cancelled."""


@refusing
class SimLoop(SimSockets, VirtualLoop):
    """An asyncio loop in virtual time. Its runs are reproducible by the seed, also in other processes.

    When nothing is ready the clock jumps to the next timer. Without a timer it raises `DeadlockError`. Real I/O and
    blocking calls raise `RealIOError`. Three things are not reproducible: the order of sets of strings, which depends
    on PYTHONHASHSEED, that of sets of objects that hash by address, and random numbers from other sources than `rng`.

    Args:
        seed: of all randomness; `rng` derives further generators from it.
        permute: run what is ready in a random order: within a turn, steps of tasks and due timers of hosts may change
            places. Plain callbacks keep their order, as asyncio guarantees. Sets of tasks and futures also iterate in a
            random order.
        limit_s: true seconds after which it raises `DeadlockError`; it can then run as long again. None for no limit.
    """

    _executor_shutdown_called: bool

    def __init__(self, seed: int = 0, *, permute: bool = False, limit_s: float | None = None) -> None:
        super().__init__(seed, permute=permute, limit_s=limit_s)
        self.trace: Trace | None = None
        self._asyncgens = GeneratorsInOrder()

    # ------------------------------------------------------------------------------------------------ tasks

    def create_future(self) -> asyncio.Future[Any]:
        """Make a future."""
        return SimFuture(loop=self)

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        """Make a task, by the task factory if there is one. With asyncio's eager factory it is an eager one."""
        if context is not None:
            settle(context)
        factory = self.get_task_factory()
        if factory is not None and factory is _EAGER:
            options["eager_start"] = True
        elif factory is not None:
            return super().create_task(coro, name=name, context=context, **options)
        self._check_closed()
        return SimTask(coro, loop=self, name=name, context=context, **options)

    def start_task(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        loop: object = None,
        name: str | None = None,
        context: contextvars.Context | None = None,
        late: bool = False,
    ) -> asyncio.Task[T]:
        """Make a task that starts at once, if Python supports that and it is not to be late. Servers use it for
        handlers.
        """
        if late or sys.version_info < (3, 12):
            return SimHandlerTask(coro, loop=self, name=name, context=context)
        return SimTask(coro, loop=self, name=name, context=context, eager_start=True)

    def own_context(self) -> contextvars.Context:
        """An empty context on the current host, for objects that outlive the calling code."""
        context = contextvars.Context()
        settle(context)
        return context

    def runs(self, context: contextvars.Context) -> bool:
        """Whether code of a context still runs, which it does not after a crash of its host."""
        host = host_of(context)
        return host is None or not host.dead

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[Unpack[Ts]], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Call a function in the next turn, in a copy of this context, and not in a thread.

        There is no running loop in the function, as in a thread. A function that waits for the loop waits for ever.
        """
        self._check_closed()
        if executor is None and self._executor_shutdown_called:
            raise RuntimeError("the default executor has been shut down; call it before the loop is closed")
        future: asyncio.Future[T] = self.create_future()
        self.call_soon(self._run_in_line, future, func, args, context=contextvars.copy_context())
        return future

    def _run_in_line(self, future: asyncio.Future[T], func: Callable[..., T], args: tuple[Any, ...]) -> None:
        if future.cancelled():
            return
        asyncio._set_running_loop(None)
        try:
            result = func(*args)
        except (SystemExit, KeyboardInterrupt):
            raise
        except StopIteration as error:  # a future does not accept it
            told = RuntimeError(f"a function in an executor raised {error!r}")
            told.__cause__ = error
            future.set_exception(told)
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(result)
        finally:
            asyncio._set_running_loop(self)

    def _asyncgen_finalizer_hook(self, agen: AsyncGenerator[Any, Any]) -> None:
        """Close a generator that is garbage, on the host that began it, unless that has crashed."""
        may_run, host = self._asyncgens.take(agen)
        if may_run and not self.is_closed():
            self.call_soon_threadsafe(self._end_generator, agen, context=context_on(host))

    def _end_generator(self, agen: AsyncGenerator[Any, Any]) -> None:
        self.create_task(agen.aclose())

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Report an error, unless it belongs to a host that has crashed."""
        task = context.get("task") or context.get("future")
        host = task.host if isinstance(task, SimTask) else current_host()
        if host is None or not host.dead:
            super().call_exception_handler(context)

    # ------------------------------------------------------------------------------------------------ the end

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109  # asyncio's
        """Refuse further calls of `run_in_executor` without an executor."""
        self._executor_shutdown_called = True

    def finish(self) -> None:
        """Cancel the tasks that are left, in the order they were made, wait for their end, and close the loop.

        Raises:
            DeadlockError: a task does not end.
        """
        for host in [*self._held]:
            self.release(host)
        self._limit_s, self._ends_at = _GRACE_S, self.global_time() + _GRACE_S
        with steady_garbage():
            try:
                while left := self.tasks():
                    for task in left:
                        task.cancel()
                    self.run_until_complete(asyncio.wait(left))
                self.run_until_complete(self.shutdown_asyncgens())
            finally:
                self.close()


def run(
    main: Callable[[], Coroutine[Any, Any, T]],
    seed: int = 0,
    *,
    permute: bool = False,
    limit_s: float | None = None,
) -> T:
    """Run a coroutine function on a new loop, cancel the tasks that it leaves, and return its result.

    Raises:
        DeadlockError: it waits for what never happens.
    """
    with steady_garbage():
        loop = SimLoop(seed, permute=permute, limit_s=limit_s)
        try:
            return loop.run_until_complete(main())
        finally:
            loop.finish()
