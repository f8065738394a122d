"""A saga that is undone in an ASGI application."""

import asyncio
import contextlib

from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
import rpcfw.http
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

returned = []


@rpcfw.service
class Stock:
    @tx.step()
    async def take(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> int:
        return 300

    @tx.compensate(take)
    async def put_back(self, sku: str, result: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        returned.append((sku, result))


async def main() -> None:
    transactions = tx.Transactions("shop", SqlAlchemyStore("sqlite:///shop.db"))
    stock = transactions.stub(Stock)
    async with rpcfw.http.asgi(Stock(), transactions=transactions).lifespan():
        with contextlib.suppress(LookupError):
            async with transactions.saga():
                await stock.take("tea")
                raise LookupError
        await transactions.wait_idle(60)
    assert returned == [("tea", 300)]


if __name__ == "__main__":
    asyncio.run(main())
