"""A saga that aborted twice in the release commits in its third attempt, and a sync session's message is delivered.

`tests.released.sagas.write_dump(record, STORED)` wrote the tables.
"""

import asyncio
import contextlib
import pathlib
import sqlite3

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

STORED = pathlib.Path(__file__).parents[1] / "stored" / "attempts.sql"
SOLD = tx.Topic("shop.sold", str)
effects = []


@rpcfw.service("shop.Stock")
class Stock:
    @tx.step()
    async def take(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        effects.append(f"take {sku}")

    @tx.compensate(take)
    async def put_back(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        effects.append(f"put back {sku}")


async def deliver(sku: str) -> None:
    effects.append(f"deliver {sku}")


def application(database: pathlib.Path) -> tx.Transactions:
    transactions = tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{database}"), keep_s=200 * 365 * 86_400)
    transactions.route(SOLD, deliver)
    return transactions


def sell(database: pathlib.Path, sku: str) -> None:
    engine = create_engine(f"sqlite:///{database}")
    with Session(engine) as db, db.begin():
        application(database).send_sync(db, SOLD, sku, key=sku)
    engine.dispose()


async def record(database: pathlib.Path) -> str:
    transactions = application(database)
    stock = transactions.stub(Stock)
    async with transactions.serve(Stock()):
        for _ in range(2):
            with contextlib.suppress(LookupError):
                async with transactions.saga(id="order-7", retry_aborted=True):
                    await stock.take("tea")
                    raise LookupError
        await transactions.wait_idle(60)
    await asyncio.to_thread(sell, database, "rice")
    with contextlib.closing(sqlite3.connect(database)) as connection:
        return "\n".join(connection.iterdump()) + "\n"


async def main() -> None:
    database = pathlib.Path("shop.db")
    with contextlib.closing(sqlite3.connect(database)) as connection:
        connection.executescript(STORED.read_text())
        connection.execute("ALTER TABLE rpcfw_outbox ADD COLUMN layouts BLOB")
    await asyncio.to_thread(sell, database, "milk")
    transactions = application(database)
    stock = transactions.stub(Stock)
    async with transactions.serve(Stock()):
        async with transactions.saga(id="order-7", retry_aborted=True):
            await stock.take("tea")
        await transactions.wait_idle(60)
        status = await transactions.status("order-7")
    assert (status.outcome, status.attempt) == ("committed", 3)
    assert sorted(effects) == ["deliver milk", "deliver rice", "take tea"]


if __name__ == "__main__":
    asyncio.run(main())
