"""Keeps context managers open for a whole call, including its stream.

`rpcfw.Depends` and the `around` middleware use it. Their *exit code* is what runs after the handler: an `__aexit__`
method, or the rest of a generator after its `yield`. It typically commits or rolls back a transaction.
"""

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Final

from rpcfw._core.call import Call
from rpcfw._core.items import aclosing
from rpcfw._core.results import context_of, detach_error

Exit = Callable[[Any, Any, Any], Awaitable[object]]
passed_guards: ContextVar[bool | None] = ContextVar("rpcfw_passed_guards", default=None)
"""Whether the current call has passed its guards, or None if no guard has started.

`IdempotencyCache` reads this after an error, because it must not store a guard's rejection as the call's outcome.
"""
call_thread: ContextVar[tuple[object, Any]] = ContextVar("rpcfw_call_thread", default=(None, None))
"""The `ServerContext` of a call, and the executor of the thread that its dependencies have reserved.

`_server/servicers/calls.py` reads this to run a servicer's sync method in the same thread as its sync guards.
"""
_manager_of: Final = contextlib.asynccontextmanager(lambda generator: generator)
"""Wraps a generator that waits at its `yield`, so that `_unwind` can throw an error into it with `__aexit__`.

`asynccontextmanager` expects a function that creates a generator. The lambda returns the existing one instead.
"""


class CallScope:
    """An exit stack for one call.

    Unlike with `contextlib.AsyncExitStack`, an exit function cannot suppress an error, because the call would have no
    result. The server does not cancel exit code, so that a deadline cannot interrupt a commit or leak a connection.

    Attributes:
        exits: The `__aexit__` functions, and the generators that wait at their `yield`. They run in reverse order.
    """

    __slots__ = ("call", "exits")

    def __init__(self, call: Call) -> None:
        self.call = call
        self.exits: list[Exit | AsyncGenerator[Any]] = []

    async def enter(self, manager: contextlib.AbstractAsyncContextManager[Any]) -> Any:
        """Enter a context manager until the call ends, and return its value."""
        value = await manager.__aenter__()
        self.exits.append(manager.__aexit__)
        return value

    async def start(self, generator: AsyncGenerator[Any]) -> Any:
        """Run a generator up to its `yield`, and return that value. This is faster than a context manager."""
        async for value in generator:
            self.exits.append(generator)
            return value
        raise RuntimeError("generator didn't yield")

    def check_items(self) -> None:
        """Validate the stream's items on the server if the call has exit code.

        Normally, only the caller validates them. The exit code could then commit a call that fails for the caller.
        """
        if self.exits and (context := context_of(self.call)) is not None:
            context.commits_items = True
            context.check_items()

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await (self.commit() if error is None else self.abort(error))

    async def commit(self) -> None:
        """Run the exit code of a call that has succeeded. If a part of it fails, the rest receives that error."""
        exits = self.exits
        if not exits:
            return
        context = context_of(self.call)  # None if a middleware has replaced the `ServerContext`
        if context is not None and (rest := context._rest_of_request()) is not None:
            try:
                await rest
            except BaseException as problem:
                await self.abort(problem)
                raise
        if context is not None:
            # While `shielded` is positive, only a forced cancellation, as at the end of the grace period, interrupts
            # the call. It is a count, because two scopes can exit at once. For example, `IdempotencyCache` runs the
            # handler in its own task, whose dependencies may commit while an outer `around` handles a cancellation.
            context.shielded += 1
        try:
            while exits:
                last = exits.pop()
                if callable(last):
                    await last(None, None, None)
                    continue
                # Resume the generator after its `yield`. The body of the loop only runs if it yields again.
                async for _ in last:
                    await last.aclose()
                    raise RuntimeError("generator didn't stop")
        except BaseException as problem:
            await self._unwind(problem)
            raise
        finally:
            if context is not None:
                context.shielded -= 1

    async def abort(self, error: BaseException) -> None:
        """Raise the error of a failed call in its exit code, which may raise another one."""
        if not self.exits:
            return
        # The error is sent after the exit code has run, which could change the objects in its fields.
        detach_error(error)
        context = context_of(self.call)
        if context is not None:
            context.shielded += 1
        try:
            await self._unwind(error)
        finally:
            if context is not None:
                context.shielded -= 1

    async def _unwind(self, error: BaseException) -> None:
        while self.exits:
            last = self.exits.pop()
            leave = last if callable(last) else _manager_of(last).__aexit__
            try:
                await leave(type(error), error, error.__traceback__)
            except BaseException as problem:
                if getattr(problem, "exceptions", None) == (error,):
                    continue  # a task group has wrapped the error, which would hide its code from the caller
                await self._unwind(problem)
                raise


async def scoped_items(scope: CallScope, start: Callable[[], Awaitable[Any]]) -> AsyncGenerator[Any]:
    """Yield the items of the stream that `start` returns, and close the scope after the stream."""
    async with scope, aclosing(await start()) as items:
        scope.check_items()
        async for item in items:
            yield item
