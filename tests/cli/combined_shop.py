"""A service that combines a dependency, a callback, a saga, a configuration file and authentication."""

import contextlib
import os
from collections.abc import AsyncIterator
from typing import Protocol

from pydantic_settings import BaseSettings
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, requires
from rpcfw.config import Config, TrafficRules
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore


class Settings(BaseSettings):
    price: int = 1


config = Config(Settings)
engine = create_async_engine("sqlite+aiosqlite:///shop.db")
transactions = tx.Transactions("shop", SqlAlchemyStore(engine), lease_s=2)


async def get_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(engine) as session, session.begin():
        yield session


@rpcfw.service("shop.Buyer")
class Buyer(Protocol):
    async def confirm(self, price: int, worker: int) -> bool: ...


@rpcfw.service("shop.Stock")
@requires("transactions")
class Stock:
    @tx.step()
    async def take(self, db: AsyncSession = rpcfw.Depends(tx.session)) -> int:
        await db.execute(text("UPDATE stock SET units = units - 1"))
        return config.current.price

    @tx.compensate(take)
    async def put_back(self, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(text("UPDATE stock SET units = units + 1"))


stock = transactions.stub(Stock, os.environ["SHOP_URL"], middleware=[BearerToken("internal")])


class Declined(rpcfw.ServiceError):
    pass


@rpcfw.service("shop.Orders")
class Orders:
    async def units(self, db: AsyncSession = rpcfw.Depends(get_session)) -> int:
        return await db.scalar(text("SELECT units FROM stock"))

    async def price(self, settings: Settings = rpcfw.Depends(config.get)) -> int:
        return settings.price

    @rpcfw.method(raises=[tx.Aborted, tx.AlreadyStarted, tx.OutcomeUnknown])
    async def buy(self, number: str) -> int:
        async with transactions.saga(id=number):
            return await stock.take()

    @rpcfw.method(raises=[Declined, tx.Aborted, tx.AlreadyStarted, tx.OutcomeUnknown])
    async def offer(self, number: str, buyer: rpcfw.Ref[Buyer]) -> None:
        async with transactions.saga(id=number):
            if not await buyer.confirm(await stock.take(), os.getpid()):
                raise Declined


@contextlib.asynccontextmanager
async def lifespan() -> AsyncIterator[None]:
    async with config:
        yield
    await engine.dispose()


login = Login(StaticTokens({"secret": Principal("ada"), "internal": Principal("shop", {"transactions"})}))
server = transactions.serve(Stock(), Orders(), middleware=[login, TrafficRules()], lifespan=lifespan())
