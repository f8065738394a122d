"""Emulate X/Open XA with redo records on databases that lack prepared transactions, such as SQLite.

Prepared changes survive crashes, but only one transaction at a time can be prepared in each database.
"""

import asyncio
from collections.abc import Callable

import rpcfw
from examples.transactions.database import Database, Tables, Xid
from examples.transactions.redo import Locked, Redo, in_doubt

LOCK = "xa"
"""The lock shared by all branches. It is also the scheme's name, and so the prefix of its gids."""
LOCK_TIMEOUT_S = 2.0
PAUSE_S = 0.02


class EmulatedResourceManager:
    """A `ResourceManager` built on redo records. The schema must include `redo.TABLE`."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """See `ResourceManager`."""

        def write(tables: Tables) -> T:
            record = Redo(tables, LOCK, xid.gid)
            result: T = record.write(xid.branch, work)
            record.prepare(xid.branch)
            return result

        now = asyncio.get_running_loop().time
        until = now() + LOCK_TIMEOUT_S
        while True:
            try:
                return await self._database.transact(write)
            except Locked as error:
                if now() > until:
                    message = f"the database is locked by {error.gid}; try again later"
                    raise rpcfw.RpcError(rpcfw.Code.DEADLINE_EXCEEDED, message) from None
            await asyncio.sleep(PAUSE_S)

    async def finish(self, xid: Xid, *, commit: bool) -> bool:
        """Finish all of the transaction's branches in this database. See `ResourceManager`."""

        def end(tables: Tables) -> bool:
            record = Redo(tables, LOCK, xid.gid)
            is_held = record.is_held
            record.end(commit=commit)
            return is_held

        return await self._database.transact(end)

    async def prepared(self) -> set[Xid]:
        """Return one Xid per prepared transaction, because its branches finish together."""
        return {Xid(gid, "") for gid in await self._database.transact(lambda rows: in_doubt(rows, LOCK))}
