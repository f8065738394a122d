"""Polls a server's readiness checks and records their results in its `Health`."""

import asyncio
import contextlib
import contextvars
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Executor, Future
from typing import Any

from rpcfw._core.text.logs import get_logger
from rpcfw._server.lifespan import name_of, requires_arguments
from rpcfw.health import Health

logger = get_logger("rpcfw")

INTERVAL_S = 1.0
TIMEOUT_S = 3.0
_CANCEL_S = 1.0
"""How long shutdown waits for cancelled checks to end, so that one that ignores cancellation cannot block it."""


def check_readiness(checks: object) -> None:
    """Raise TypeError unless `checks` is a list of functions that can be polled."""
    if not isinstance(checks, Sequence):
        raise TypeError(
            f"readiness must be a list of functions, got {name_of(checks)}; use readiness=[check]"
        )
    for check in checks:
        inner = inspect.unwrap(check)
        yields = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
        # Only the outermost signature counts, because a decorator may supply the arguments of the function it wraps.
        if not callable(check) or yields or requires_arguments(check, follow_wrapped=False):
            raise TypeError(
                f"a readiness check must be a function without parameters or yield, got {name_of(check)}"
            )


@contextlib.asynccontextmanager
async def polling(checks: Sequence[Callable[[], object]], health: Health) -> AsyncIterator[None]:
    """Wait for the first result of each check, and keep polling them until the block ends."""
    pollers = [_Poller(check, health) for check in checks]
    try:
        for poller in pollers:
            await poller.has_result.wait()
        yield
    finally:
        tasks = [task for poller in pollers for task in (poller.task, poller.attempt)]
        cancelled = [task for task in tasks if task.cancel()]
        if cancelled:
            await asyncio.wait(cancelled, timeout=_CANCEL_S)


class _Poller:
    """Runs one check repeatedly, with at most one attempt at a time."""

    def __init__(self, check: Callable[[], object], health: Health) -> None:
        self._check = check
        self._executor = _DaemonExecutor()
        self.has_result = asyncio.Event()
        self.attempt = asyncio.create_task(self._find_problem())
        self.task = asyncio.create_task(self._poll(health), name="rpcfw-readiness")

    async def _poll(self, health: Health) -> None:
        name = name_of(self._check)
        while True:
            await asyncio.wait([self.attempt], timeout=TIMEOUT_S)
            self.attempt.cancel()  # has no effect if the attempt has finished
            is_late = self.attempt.cancelling() or self.attempt.cancelled()
            problem = f"it did not finish within {TIMEOUT_S:g} s" if is_late else self.attempt.result()
            if problem and self not in health._failing:
                logger.warning("the readiness check %s failed: %s", name, problem)
                health._failing[self] = name
                health._changed.notify()
            elif not problem and health._failing.pop(self, None) is not None:
                logger.info("the readiness check %s has recovered", name)
                health._changed.notify()
            self.has_result.set()
            await asyncio.sleep(INTERVAL_S)
            # A thread cannot be cancelled. While a check hangs, it keeps counting as late, and is not started again.
            thread = self._executor.last_thread
            if self.attempt.done() and not (thread and thread.is_alive()):
                self.attempt = asyncio.create_task(self._find_problem())

    async def _find_problem(self) -> str:
        check = self._check
        loop = asyncio.get_running_loop()
        try:
            if inspect.iscoroutinefunction(check):
                result: object = check()
            else:
                result = await loop.run_in_executor(self._executor, contextvars.copy_context().run, check)
            # These attributes identify a context manager from contextlib, such as SQLAlchemy's `engine.begin()`. It has
            # checked nothing until it is entered.
            if hasattr(result, "gen") and hasattr(result, "func"):
                return "it returned a context manager; enter that in the check"
            while inspect.isawaitable(result):
                result = await result
            return "" if result is None or result else "it returned a false value"
        except asyncio.CancelledError:
            if self._executor.last_future is not None:
                self._executor.last_future.add_done_callback(_close_unstarted)
            raise
        except Exception as error:
            if isinstance(error, RuntimeError) and "event loop" in str(error):
                return "it needs the event loop, but a lambda or `def` runs in a thread; use `async def`"
            return f"it raised {type(error).__name__}"  # the message may contain a password


def _close_unstarted(done: Future[Any]) -> None:
    """Close a coroutine that a thread has returned too late to be awaited."""
    result = None if done.exception() else done.result()
    if inspect.iscoroutine(result) and inspect.getcoroutinestate(result) == inspect.CORO_CREATED:
        result.close()


class _DaemonExecutor(Executor):
    """Runs a function in a thread that does not keep the process from exiting, unlike those of a pool."""

    last_thread: threading.Thread | None = None
    last_future: Future[Any] | None = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = self.last_future = Future[Any]()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:
                future.set_exception(error)

        future.set_running_or_notify_cancel()
        self.last_thread = threading.Thread(target=run, name="rpcfw-readiness", daemon=True)
        self.last_thread.start()
        return future
