"""A saga that commits and sends a message, and one that is compensated."""

import asyncio
import contextlib
import socket

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

SOLD = tx.Topic("stock.sold", str)
transactions = tx.Transactions("shop", SqlAlchemyStore("sqlite:///shop.db"))


@rpcfw.service
class Stock:
    @tx.step()
    async def take(self, units: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(text("UPDATE stock SET units = units - :units"), {"units": units})

    @tx.compensate(take)
    async def put_back(self, units: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(text("UPDATE stock SET units = units + :units"), {"units": units})

    @tx.after_commit()
    async def announce(self, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await transactions.send(db, SOLD, tx.current().id)


async def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        url = f"tcp://127.0.0.1:{free.getsockname()[1]}"
    stock, sold = transactions.stub(Stock, url), asyncio.Queue()
    transactions.route(SOLD, sold.put)
    async with transactions.serve(Stock(), listen=url):
        async with transactions.begin() as db:
            await db.execute(text("CREATE TABLE stock AS SELECT 10 AS units"))
        for id, units, outcome in (("large", 5, "aborted"), ("small", 1, "committed")):
            with contextlib.suppress(ValueError):
                async with transactions.saga(id=id):
                    await stock.take(units)
                    await stock.announce()
                    if units > 1:
                        raise ValueError("declined")
            assert (await transactions.wait(id)).outcome == outcome
        assert await sold.get() == "small"
        async with transactions.begin() as db:
            assert await db.scalar(text("SELECT units FROM stock")) == 9


if __name__ == "__main__":
    asyncio.run(main())
