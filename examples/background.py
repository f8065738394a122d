"""A server's process, and the tasks beside its calls."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, TypeAlias

import rpcfw
from rpcfw.raft import JournalDamaged

Start: TypeAlias = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""Runs something in the background."""

_REASONS = (OSError, ValueError, rpcfw.RpcError, JournalDamaged)
"""What can end a server without being a fault of its code."""


def run(name: str, serving: Coroutine[Any, Any, None]) -> None:
    """Run a server to its end, and exit with the reason if there is one."""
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
    """Tasks that end with the block, and end it when they fail."""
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
