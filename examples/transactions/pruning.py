"""Forgets guard rows when nothing that could still come needs them.

A guard row is there for duplicates. Coordinator and broker list the transactions and messages that they may repeat.
Other duplicates would have to be delayed by a client, a server or the network for longer than `keep_s`.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from types import TracebackType
from typing import Self

import rpcfw
from examples.transactions import guard
from examples.transactions.contract import Coordinator
from examples.transactions.database import Database
from examples.transactions.messages.contract import Broker

KEEP_S = 30 * 86_400.0
"""Longer than any server is away, or stands still, and goes on with what it had to send."""
PAUSE_S = 3600.0
MOST_LISTED = 1000
"""What coordinator and broker list at most. There may be more, which are not to be touched."""
_logger = logging.getLogger("examples.transactions")


class Pruning:
    """For the lifetime of a participant's server: ``async with Pruning(database, coordinator), rpcfw.serve(...):``.

    Args:
        database: of the participant.
        coordinator: a stub.
        broker: a stub, if the service receives messages.
        keep_s: how long a row is kept at least.
    """

    def __init__(
        self,
        database: Database,
        coordinator: Coordinator,
        broker: Broker | None = None,
        keep_s: float = KEEP_S,
    ) -> None:
        self._database = database
        self._coordinator = coordinator
        self._broker = broker
        self._keep_s = keep_s

    async def __aenter__(self) -> Self:
        """Begin in an hour."""
        self._task = asyncio.create_task(self._prune_always())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Prune no more."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _prune_always(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_S)
            try:
                await self._prune()
            except rpcfw.RpcError as error:
                _logger.info("guard rows are kept for now: %s", error)
            except Exception:
                _logger.exception("guard rows cannot be pruned")

    async def _prune(self) -> None:
        unfinished = [status.gid for status in await self._coordinator.unfinished()]
        undelivered = [] if self._broker is None else [one.id for one in await self._broker.undelivered()]
        if max(len(unfinished), len(undelivered)) >= MOST_LISTED:
            _logger.warning("guard rows are kept while %s or more transactions are unfinished", MOST_LISTED)
            return
        prune = functools.partial(guard.prune, keep_s=self._keep_s, needed={*unfinished, *undelivered})
        while await self._database.transact(prune):
            pass  # others write in between
