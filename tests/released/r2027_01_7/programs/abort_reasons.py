"""A saga that aborted in the release still says why, and a new saga gives the same reason.

`tests.released.sagas.write_dump(record, STORED)` wrote the tables.
"""

import asyncio
import contextlib
import pathlib
import sqlite3

from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

STORED = pathlib.Path(__file__).parents[1] / "stored" / "abort_reasons.sql"


@rpcfw.service("shop.Stock")
class Stock:
    @tx.step()
    async def take(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, f"no {sku} in Köln")

    @tx.compensate(take)
    async def put_back(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        pass


def application(database: pathlib.Path) -> tx.Transactions:
    return tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{database}"), keep_s=200 * 365 * 86_400)


async def order(transactions: tx.Transactions, stock: Stock, id: str) -> None:
    with contextlib.suppress(tx.Aborted, rpcfw.RpcError):
        async with transactions.saga(id=id):
            await stock.take("tea")
    await transactions.wait_idle(60)


async def record(database: pathlib.Path) -> str:
    transactions = application(database)
    stock = transactions.stub(Stock)
    async with transactions.serve(Stock()):
        await order(transactions, stock, "order-7")
    with contextlib.closing(sqlite3.connect(database)) as connection:
        return "\n".join(connection.iterdump()) + "\n"


async def main() -> None:
    database = pathlib.Path("shop.db")
    with contextlib.closing(sqlite3.connect(database)) as connection:
        connection.executescript(STORED.read_text())
    transactions = application(database)
    stock = transactions.stub(Stock)
    async with transactions.serve(Stock()):
        await order(transactions, stock, "order-8")
        for id in ("order-7", "order-8"):
            reason = (await transactions.status(id)).abort_reason
            assert isinstance(reason, tx.AbortReason)
            assert (reason.step, reason.code, reason.message) == ("shop.Stock/take", "NOT_FOUND", "no tea in Köln")


if __name__ == "__main__":
    asyncio.run(main())
