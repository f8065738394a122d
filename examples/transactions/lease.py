"""Leader election for coordinators that share a database. The leader holds a lease and renews it continuously.

Clocks do not need to be synchronized. A coordinator takes the lease if it sees no renewal for `LEASE_S` on its own
clock. If the holder was only slow, both may briefly act as leader. The log and the participants then accept only the
later epoch.
"""

import asyncio
import functools
import logging
from types import TracebackType
from typing import Self

import rpcfw
from examples.transactions.database import Database, Tables

TABLE = """CREATE TABLE IF NOT EXISTS leases (
    name VARCHAR(20) PRIMARY KEY, holder VARCHAR(200) NOT NULL, renewals BIGINT NOT NULL
)"""
LEASE_S = 2.0
RENEWAL_S = 0.5
_logger = logging.getLogger("examples.transactions")


class Lease:
    """An `Election` based on a database lease. Enter it before the `Replica` and exit it afterwards.

    Args:
        database: the database shared by all coordinators. It must contain `TABLE`.
        url: this coordinator's URL. The others redirect callers to it while it holds the lease.
    """

    def __init__(self, database: Database, url: str) -> None:
        self._database = database
        self._url = url
        self._holder = ""
        self._renewals = 0
        self._seen_at = 0.0
        """When another holder's latest renewal was observed, or when this coordinator's own renewal started."""
        self._task: asyncio.Task[None] | None = None

    @property
    def is_won(self) -> bool:
        """See `Election`."""
        return self._holder == self._url and not self._is_silent

    async def check(self) -> None:
        """See `Election`."""
        if not self.is_won:
            holder = self._holder if self._holder != self._url else None
            raise rpcfw.Redirect(holder or None, retry_after_s=RENEWAL_S / 5)

    @property
    def _is_silent(self) -> bool:
        return asyncio.get_running_loop().time() - self._seen_at > LEASE_S

    async def __aenter__(self) -> Self:
        """Start competing for the lease."""
        self._task = asyncio.create_task(self._hold())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lease."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self.is_won:
            give_back = "UPDATE leases SET holder = '' WHERE holder = ?"
            await self._database.transact(lambda tables: tables.run(give_back, self._url))

    async def _hold(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            began = now()
            renew = functools.partial(self._renew, is_silent=self._is_silent)
            try:
                holder, renewals = await self._database.transact(renew)
            except Exception:
                _logger.exception("the lease of the coordinators cannot be renewed")
            else:
                if (holder, renewals) != (self._holder, self._renewals):
                    self._holder, self._renewals = holder, renewals
                    self._seen_at = began if holder == self._url else now()
            await asyncio.sleep(RENEWAL_S)

    def _renew(self, tables: Tables, *, is_silent: bool) -> tuple[str, int]:
        """Renew the lease, or take it if it is free or expired. Return the holder and the renewal count."""
        tables.add("leases", name="coordinator", holder="", renewals=0)
        [(holder, renewals)] = tables.rows("SELECT holder, renewals FROM leases")
        is_free = is_silent and (holder, renewals) == (self._holder, self._renewals)
        if holder not in {"", self._url} and not is_free:
            return holder, renewals
        tables.run("UPDATE leases SET holder = ?, renewals = renewals + 1", self._url)
        return self._url, renewals + 1
