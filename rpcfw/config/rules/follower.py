"""Keeps the traffic rules up to date for the clients and servers of one event loop."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable

from rpcfw._core.text.logs import get_logger
from rpcfw.config.config import Config
from rpcfw.config.rules.model import Rules
from rpcfw.config.source import ConfigError

logger = get_logger("rpcfw.rules")

FIRST_READ_S = 2.0
"""How long calls and servers wait for the first version of the rules."""
_RETRY_S = 1.0


class Follower:
    """Follows a configuration in a task, until its last user releases it.

    Args:
        config: The configuration, which must not be used on another event loop.
        initial: The rules to use until the configuration has been read.
        on_end: Called when this follower accepts no more users. It may be called more than once.

    Attributes:
        rules: The current version of the rules.
        is_ready: Whether the first read has succeeded, failed or timed out.
        users: The number of clients and servers that use this follower.
    """

    def __init__(self, config: Config[Rules], initial: Rules, on_end: Callable[[Follower], None]) -> None:
        loop = asyncio.get_running_loop()
        self.rules = initial
        self.is_ready = False
        self.users = 0
        self._on_end = on_end
        self._ready: asyncio.Future[None] = loop.create_future()
        context = getattr(loop, "own_context", contextvars.Context)()  # do not keep the first call's context
        self._timer = loop.call_later(FIRST_READ_S, self._time_out, context=context)
        self._task = loop.create_task(self._follow(config), name="rpcfw rules", context=context)
        self._task.add_done_callback(self._ended)

    async def wait(self, timeout_s: float = FIRST_READ_S) -> None:
        """Wait until `is_ready` is true, or the timeout expires."""
        await asyncio.wait([self._ready], timeout=min(max(timeout_s, 0.0), 2 * FIRST_READ_S))

    async def release(self) -> None:
        """Remove one user. After the last one, close the sources."""
        self.users -= 1
        if not self.users:
            self._on_end(self)
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _follow(self, config: Config[Rules]) -> None:
        config.subscribe(self._update)
        reported = ""
        while True:
            try:
                async with config:
                    self._update(config.latest)
                    await asyncio.get_running_loop().create_future()
            except ConfigError as error:
                if str(error) != reported:
                    reported = str(error)
                    logger.warning("cannot read the traffic rules; continuing without them: %s", error)
            self._set_ready()
            await asyncio.sleep(_RETRY_S)

    def _update(self, rules: Rules) -> None:
        self.rules = rules
        self._set_ready()

    def _time_out(self) -> None:
        logger.warning(
            "the traffic rules have not arrived within %g s; continuing without them", FIRST_READ_S
        )
        self._set_ready()

    def _set_ready(self) -> None:
        if not self.is_ready:
            self.is_ready = True
            self._timer.cancel()
            self._ready.set_result(None)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._set_ready()
        if task.cancelled():
            self._on_end(self)
        else:
            logger.error("stopped following the traffic rules", exc_info=task.exception())
