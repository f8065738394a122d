"""An application with `rpcfw.transactions`, and the scenario that records its tables.

`python -m tests.released.sagas FOLDER` writes `sagas.sql` with the imported rpcfw. The dump is taken while the
application runs, so it is the database after a crash. `test_sagas.py` restarts from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import sqlite3
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import pydantic
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.released.state import free_urls, query, until

KEEP_S = 200 * 365 * 86_400.0
"""The recorded rows must not be pruned, however late the tests run."""
_RECORDED_AT = 1_700_000_000
"""The recorded leases and retry delays must have expired, however early the tests run."""
SESSION = rpcfw.Depends(tx.session)


class Item(pydantic.BaseModel):
    sku: str
    units: int = 1
    coupon: pydantic.SecretStr | None = None


@dataclasses.dataclass
class Sale:
    number: int
    price: Decimal = Decimal("3.25")
    day: datetime.date = datetime.date(2026, 5, 1)


SOLD = tx.Topic("shop.sold", Sale)


@rpcfw.service("shop.Stock")
class Stock:
    """Has one step of each kind. Follow-ups and the inbox add a row to the table `effects`."""

    def __init__(self) -> None:
        self.is_down = False

    async def _write(self, db: AsyncSession, effect: str) -> None:
        if self.is_down:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the warehouse is closed")
        row = {"id": tx.current().id, "effect": effect}
        await db.execute(text("INSERT INTO effects VALUES (:id, :effect)"), row)

    @tx.step()
    async def take(self, item: Item, db: AsyncSession = SESSION) -> Decimal:
        return Decimal("3.25")

    @tx.compensate(take)
    async def put_back(self, item: Item, result: Decimal, db: AsyncSession = SESSION) -> None:
        fields, tenant = sorted(item.model_fields_set), tx.current().metadata["tenant"]
        coupon = item.coupon.get_secret_value()
        await self._write(db, f"put back {item.units} {item.sku} {coupon} {fields} {result!r} {tenant}")

    @tx.step(external=True)
    async def charge(self, cents: int) -> str:
        return tx.current().key

    @tx.compensate(charge)
    async def refund(self, cents: int, result: str | None, db: AsyncSession = SESSION) -> None:
        assert tx.current().step_key == result, "the payment provider knows the step by its recorded key"
        await self._write(db, f"refund {cents}")

    @tx.reservation()
    async def hold(self, seat: int, db: AsyncSession = SESSION) -> None:
        pass

    @tx.confirm(hold)
    async def book(self, seat: int, db: AsyncSession = SESSION) -> None:
        await self._write(db, f"book {seat}")

    @tx.cancel(hold)
    async def release(self, seat: int, db: AsyncSession = SESSION) -> None:
        await self._write(db, f"release {seat}")

    @tx.after_commit()
    async def ship(self, address: str, db: AsyncSession = SESSION) -> None:
        await self._write(db, f"ship {address}")

    @tx.inbox()
    async def count(self, sale: Sale, db: AsyncSession = SESSION) -> None:
        await db.execute(text("INSERT INTO effects VALUES ('inbox', :number)"), {"number": sale.number})


class Shop:
    """The application. Each message goes to the inbox, and then to `published`."""

    def __init__(self, database: Path) -> None:
        store = SqlAlchemyStore(f"sqlite:///{database}")
        self.transactions = tx.Transactions("shop", store, keep_s=KEEP_S, keep_metadata=["tenant"])
        self.service, self._url = Stock(), free_urls(["shop"])["shop"]
        self.stock = self.transactions.stub(Stock, self._url)
        self.published: list[tuple[str, Sale]] = []
        self.transactions.route(SOLD, self.stock.count)
        self.transactions.route(SOLD, self._publish)

    def serve(self) -> rpcfw.Server:
        """Create the server, which also runs the coordinator and the relay."""
        return self.transactions.serve(self.service, listen=self._url)

    @contextlib.asynccontextmanager
    async def order(self, id: str) -> AsyncIterator[None]:
        """Call each step in a saga, which stays open until the block ends."""
        async with self.transactions.saga(id=id, timeout_s=3600):
            await rpcfw.with_options(self.stock, metadata={"tenant": "acme"}).take(
                Item(sku="tea", coupon="free")
            )
            await self.stock.charge(325)
            await self.stock.hold(7)
            await self.stock.ship("Bonn")
            yield

    async def _publish(self, sale: Sale) -> None:
        if self.service.is_down:
            raise ConnectionError("the broker is unavailable")
        self.published.append((tx.current().id, sale))


def dump(database: Path) -> str:
    """Return the SQL statements that recreate a database."""
    with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        return "\n".join(connection.iterdump()) + "\n"


async def record(database: Path) -> str:
    """Return a dump with a finished, a committed, an aborted and an open saga, and four waiting messages."""
    query(database, "CREATE TABLE effects (id TEXT, effect TEXT)")
    shop = Shop(database)
    async with shop.serve():
        async with shop.order("finished"):
            pass
        await shop.transactions.wait("finished")
        shop.service.is_down = True
        async with shop.order("committed"):
            pass
        with contextlib.suppress(LookupError):
            async with shop.order("aborted"):
                raise LookupError
        async with shop.transactions.begin() as db:
            for number, key in enumerate(("tea", "tea", "tea", None), 1):
                await shop.transactions.send(db, SOLD, Sale(number), key=key)
        await until(lambda: len(query(database, "SELECT * FROM rpcfw_outbox WHERE error <> ''")) == 2)
        async with shop.order("open"):
            return await asyncio.to_thread(dump, database)


def write_dump(scenario: Callable[[Path], Coroutine[Any, Any, str]], target: Path) -> None:
    """Run a scenario on a new database with a clock in the past, and save the dump that it returns."""
    start = time.monotonic()
    with (
        tempfile.TemporaryDirectory() as work,
        mock.patch("time.time", side_effect=lambda: _RECORDED_AT + time.monotonic() - start),
    ):
        target.write_text(asyncio.run(scenario(Path(work, "shop.db"))))


if __name__ == "__main__":
    write_dump(record, Path(sys.argv[1], "sagas.sql"))
