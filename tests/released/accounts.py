"""An application whose `rpcfw_*` tables name a step's method, an inbox message's digest, tenants and a union's member.

`python -m tests.released.accounts FOLDER` writes `accounts.sql` with the imported rpcfw. The dump is the database after
a crash. `test_accounts.py` restarts from it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import sys
from pathlib import Path

import pydantic
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.released.sagas import KEEP_S, SESSION, dump, write_dump
from tests.released.state import query, until


class Deposit(pydantic.BaseModel):
    cents: int


class Withdrawal(pydantic.BaseModel):
    cents: int


class Booking(pydantic.BaseModel):
    """Without the name of its member, a stored `Withdrawal` would arrive as a `Deposit`."""

    change: Deposit | Withdrawal


BOOKED = tx.Topic("bank.booked", Booking)


@dataclasses.dataclass
class Transfer:
    cents: int
    memo: str = ""


@rpcfw.service("bank.Accounts")
class Accounts:
    """Follow-ups add their arguments to `effects`."""

    def __init__(self) -> None:
        self.effects: list[object] = []

    @tx.step()
    async def debit(self, transfer: Transfer, db: AsyncSession = SESSION) -> None:
        pass

    @tx.compensate(debit)
    async def refund(self, transfer: Transfer, db: AsyncSession = SESSION) -> None:
        self.effects.append(transfer)

    @tx.inbox()
    async def notify(self, text: str, db: AsyncSession = SESSION) -> str:
        return text.upper()


class Application:
    """The sink adds each message to `delivered`, and fails while `is_down` is set."""

    def __init__(self, database: Path, service: type = Accounts) -> None:
        self._store = SqlAlchemyStore(f"sqlite:///{database}")
        self.transactions = tx.Transactions("bank", self._store, keep_s=KEEP_S)
        self.service = service()
        self.accounts = self.transactions.stub(service)
        self.is_down = False
        self.delivered: list[Booking] = []
        self.transactions.route(BOOKED, self._deliver)
        self.server = self.transactions.serve(self.service)

    async def notify(self, text: str) -> str:
        """Call the inbox method, always with the same message ID."""
        async with rpcfw.connect(self.server.endpoint) as client:
            accounts = rpcfw.with_options(client.stub(type(self.service)), metadata={"message-id": "first"})
            return await accounts.notify(text)

    async def is_new(self, id: str, tenant: str | None) -> bool:
        """Record a broker's message in a session whose `schema_translate_map` selects a tenant, if one is given."""
        engine = self._store.engine
        if tenant:
            engine = engine.execution_options(schema_translate_map={"tenant": tenant})
        async with AsyncSession(engine) as db, db.begin():
            return await self.transactions.is_new(db, id)

    async def _deliver(self, booking: Booking) -> None:
        if self.is_down:
            raise ConnectionError("the broker is unavailable")
        self.delivered.append(booking)


async def record(database: Path) -> str:
    """Return a dump with an inbox message, the message IDs of tenants, a waiting message and an open saga."""
    app = Application(database)
    app.is_down = True
    async with app.server:
        await app.notify("overdrawn")
        await app.is_new("of two tenants", "acme")
        await app.is_new("of two tenants", "globex")
        await app.is_new("of no tenant", None)
        async with app.transactions.begin() as db:
            await app.transactions.send(db, BOOKED, Booking(change=Withdrawal(cents=325)))
        await until(lambda: query(database, "SELECT * FROM rpcfw_outbox WHERE error <> ''"))
        async with app.transactions.saga(id="open", timeout_s=3600):
            await app.accounts.debit(Transfer(325, "rent"))
            return await asyncio.to_thread(dump, database)


if __name__ == "__main__":
    from tests.released import accounts  # the tables name each sink by its module

    write_dump(accounts.record, Path(sys.argv[1], "accounts.sql"))
