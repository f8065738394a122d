"""Delete guard rows that are no longer needed.

Guard rows protect against duplicates. The coordinator and the broker list the transactions and messages that they may
still resend. Any other duplicate would have to be delayed for longer than `keep_s`.
"""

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
"""The default retention. It must exceed the longest time a server can be down or paused and still resend a message."""
PAUSE_S = 3600.0
MOST_LISTED = 1000
"""Maximum length of the coordinator's and broker's lists. A full list may be incomplete, so nothing is pruned."""
_logger = logging.getLogger("examples.transactions")


class Pruning:
    """Prunes guard rows in the background: ``async with Pruning(database, coordinator), rpcfw.serve(...):``.

    Args:
        database: the participant's database.
        coordinator: a stub for the coordinator.
        broker: a stub for the broker, if the service receives messages.
        keep_s: minimum time to keep a row.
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
        """Start pruning. The first run is immediate, so frequent restarts cannot prevent it."""
        self._task = asyncio.create_task(self._prune_always())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop pruning."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _prune_always(self) -> None:
        pause_s = 0.1  # doubles until the first success, because the coordinator may still be starting
        while True:
            try:
                await self._prune()
                pause_s = PAUSE_S
            except rpcfw.RpcError as error:
                _logger.info("guard rows are kept for now: %s", error)
            except Exception:
                _logger.exception("guard rows cannot be pruned")
            await asyncio.sleep(pause_s := min(2 * pause_s, PAUSE_S))

    async def _prune(self) -> None:
        query, before = (
            "SELECT 1 FROM branch_actions WHERE written_at < ? LIMIT 1",
            guard.now() - self._keep_s,
        )
        if not await self._database.transact(lambda tables: tables.rows(query, int(before))):
            return
        unfinished = [status.gid for status in await self._coordinator.unfinished()]
        undelivered = [] if self._broker is None else [one.id for one in await self._broker.undelivered()]
        if max(len(unfinished), len(undelivered)) >= MOST_LISTED:
            _logger.warning("guard rows are kept while %s or more transactions are unfinished", MOST_LISTED)
            return
        prune = functools.partial(guard.prune, keep_s=self._keep_s, needed={*unfinished, *undelivered})
        while await self._database.transact(prune):
            pass  # other writers can run between batches
