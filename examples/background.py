"""Run a server process and its background tasks."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import rpcfw
from rpcfw.raft import JournalDamaged

type Start = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""A function that starts a coroutine as a background task."""

_REASONS = (OSError, ValueError, rpcfw.RpcError, JournalDamaged)
"""Operational errors, which are reported without a traceback."""


def run(name: str, serving: Coroutine[Any, Any, None]) -> None:
    """Run a server until it stops. If an operational error stops it, exit with that error's message."""
    try:
        asyncio.run(serving)
    except KeyboardInterrupt:
        pass
    except Exception as error:
        reason: BaseException = error
        while isinstance(reason, BaseExceptionGroup):
            reason = reason.exceptions[0]
        if not isinstance(reason, _REASONS):
            raise
        sys.exit(f"{name}: {reason}")


@contextlib.asynccontextmanager
async def background() -> AsyncIterator[Start]:
    """Yield a function that starts tasks. The tasks are cancelled on exit, and a failed task aborts the block."""
    running: set[asyncio.Task[None]] = set()

    def start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = tasks.create_task(work)
        running.add(task)
        task.add_done_callback(running.discard)
        return task

    async with asyncio.TaskGroup() as tasks:
        try:
            yield start
        finally:
            for task in running:
                task.cancel()
