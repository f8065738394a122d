"""Server lifespan: opens resources such as a database pool at startup and closes them at shutdown.

This is like ASGI's lifespan, but uses an ordinary async context manager. The module does not depend on the server.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

from rpcfw._core.hints import signature_of

type LifespanSource = AbstractAsyncContextManager[Any] | Callable[[], AbstractAsyncContextManager[Any]]
"""An async context manager, or a factory for one. The factory is called without arguments on the server's loop."""
type Lifespans = LifespanSource | Sequence[LifespanSource] | None
PATIENCE_S = 3.0
"""The minimum time in seconds allowed for lifespan shutdown, even if the server's grace period has expired."""
_EXAMPLE = (
    "a function decorated with @contextlib.asynccontextmanager, or an object with __aenter__ and __aexit__"
)
# The type returned by a function decorated with @contextlib.asynccontextmanager.
_GeneratorManager: Any = contextlib._AsyncGeneratorContextManager
_STARTUP_NOTE = "during lifespan startup"
_SHUTDOWN_NOTE = "during lifespan shutdown"
_MIN_EXIT_S = 0.2
"""The time that a context manager gets to exit, even if the previous ones have used up the shared limit."""


def is_manager(value: object) -> bool:
    """Return whether an object is an async context manager."""
    return not isinstance(value, type) and hasattr(type(value), "__aenter__") and hasattr(value, "__aexit__")


def sources_of(lifespan: Any) -> list[LifespanSource]:
    """Return a `lifespan` argument as a list. Raise TypeError if an item cannot provide an async context manager."""
    if lifespan is None:
        return []
    # A subclass, such as a named tuple, can itself be a context manager or a factory.
    is_list = isinstance(lifespan, list | tuple) and not is_manager(lifespan) and not callable(lifespan)
    sources: list[Any] = [*lifespan] if is_list else [lifespan]
    for source in sources:
        if inspect.isasyncgenfunction(source) or inspect.iscoroutinefunction(source):
            raise TypeError(
                f"lifespan={name_of(source)} must be decorated with @contextlib.asynccontextmanager"
            )
        if not is_manager(source) and not callable(source):
            raise TypeError(f"lifespan={source!r} is not an async context manager; use {_EXAMPLE}")
    return sources


def requires_arguments(function: Any, *, follow_wrapped: bool = True) -> bool:
    """Return whether a function has a required parameter."""
    try:
        with contextlib.suppress(ValueError):  # the signature is unavailable
            signature_of(function, follow_wrapped=follow_wrapped).bind()
    except TypeError:
        return True
    return False


def _create(factory: Callable[[], object]) -> object:
    try:
        return factory()
    except TypeError as error:
        # The signature is not checked before the call, because a decorator may supply the arguments.
        if not requires_arguments(factory):
            raise
        fix = f"remove its parameters, or use `lifespan=lambda: {name_of(factory)}(app)`"
        raise TypeError(f"{error}; a lifespan is called without arguments, so {fix}") from error


def failed_in(error: BaseException) -> str:
    """Return the note that was added to an exception raised during lifespan startup or shutdown.

    Returns an empty string if the exception has no such note.
    """
    return next(
        (note for note in getattr(error, "__notes__", ()) if note in (_STARTUP_NOTE, _SHUTDOWN_NOTE)), ""
    )


@contextlib.asynccontextmanager
async def entered(source: LifespanSource, patience_s: Callable[[], float]) -> AsyncIterator[Any]:
    """Enter the server's lifespan context manager and yield its value.

    When the block ends, the context manager has `patience_s()` seconds to exit.

    Raises:
        TimeoutError: exiting took too long and was cancelled.
    """
    try:
        manager: Any = _create(source) if callable(source) and not is_manager(source) else source
        if not is_manager(manager):
            raise TypeError(
                f"{name_of(source)} returned {manager!r}, which is not an async context manager; use {_EXAMPLE}"
            )
        # contextlib deletes `args` when the context manager is entered.
        if isinstance(manager, _GeneratorManager) and not hasattr(manager, "args"):
            name = name_of(manager)
            raise RuntimeError(
                f"the context manager returned by {name}() can only be entered once; pass the function instead: "
                f"`lifespan={name}`"
            )
        value = await manager.__aenter__()
    except Exception as error:
        error.add_note(_STARTUP_NOTE)
        raise
    try:
        yield value
    except BaseException as error:
        if not await _leave(manager, patience_s(), error):
            raise
    else:
        await _leave(manager, patience_s(), None)


async def _leave(
    manager: AbstractAsyncContextManager[Any], patience_s: float, cause: BaseException | None
) -> bool | None:
    exc_info = (None, None, None) if cause is None else (type(cause), cause, cause.__traceback__)
    limit = asyncio.timeout(patience_s)
    try:
        async with limit:
            return await manager.__aexit__(*exc_info)
    except Exception as error:
        if limit.expired():
            late = TimeoutError(f"{name_of(manager)} did not exit within {patience_s:g} s")
            late.add_note(_SHUTDOWN_NOTE)
            raise late from None
        if error is not cause:
            error.add_note(_SHUTDOWN_NOTE)
        raise


class Lifespan:
    """Enters and exits a lifespan in a dedicated task.

    A server may be started and drained by different tasks, but some context managers, such as task groups, must be
    entered and exited in the same task.

    Args:
        sources: the context managers, which are entered in order and exited in reverse order.
        on_end: called if the lifespan exits early, for example because a task in its task group failed.

    Attributes:
        context: holds the context variables that the lifespan has set.
    """

    def __init__(self, sources: Sequence[LifespanSource], on_end: Callable[[], object]) -> None:
        self._sources = sources
        self._on_end = on_end
        self._patience_s = PATIENCE_S
        self._exit_began_at: float | None = None
        self._leaving = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.context = contextvars.Context()

    async def enter(self) -> None:
        """Enter the lifespan and propagate its exceptions. Cancelling this call also cancels the lifespan."""
        loop = asyncio.get_running_loop()
        begun: asyncio.Future[None] = loop.create_future()
        self.context = contextvars.copy_context()
        self._exit_began_at = None
        self._leaving.clear()  # it is still set if an earlier start has failed
        self._task = loop.create_task(self._live(begun), name="rpcfw-lifespan", context=self.context)
        try:
            await asyncio.wait([begun, self._task], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._task.cancel()
            await asyncio.wait([self._task])
            raise
        if not begun.done():  # startup has failed, so raise its error
            self._task.result()
        self._task.add_done_callback(self._ended)

    async def leave(self, patience_s: float) -> None:
        """Exit the lifespan and propagate its exceptions. Raise TimeoutError after `patience_s` seconds."""
        if self._task is None:
            return
        self._patience_s = patience_s
        self._leaving.set()
        await asyncio.wait([self._task])
        if not self._task.cancelled():  # cancelled when the loop is closed
            self._task.result()

    async def _live(self, begun: asyncio.Future[None]) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for source in self._sources:
                await stack.enter_async_context(entered(source, self._remaining_s))
            begun.set_result(None)
            await self._leaving.wait()
        # If `leave` was not called, the wait was cancelled and a context manager has suppressed the cancellation.
        if not self._leaving.is_set():
            raise RuntimeError(
                f"{' or '.join(map(name_of, self._sources))} exited while the server was running"
            )

    def _remaining_s(self) -> float:
        """Return the timeout for the next context manager's exit. All context managers share `_patience_s`."""
        now = asyncio.get_running_loop().time()
        if self._exit_began_at is None:
            self._exit_began_at = now
        # The value is rounded because it appears in the message of the TimeoutError.
        return max(round(self._patience_s - (now - self._exit_began_at), 3), _MIN_EXIT_S)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not self._leaving.is_set() and not task.cancelled():
            self._on_end()


def name_of(thing: object) -> str:
    """Return the name of a function or of an object's class. Unlike `repr`, it contains no values."""
    thing = thing.func if isinstance(thing, functools.partial) else thing
    thing = getattr(thing, "gen", thing)  # made by @contextlib.asynccontextmanager
    return getattr(thing, "__qualname__", "") or type(thing).__qualname__
