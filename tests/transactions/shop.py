"""A small application for the tests of `rpcfw.transactions`."""

import asyncio
import contextlib
import dataclasses
import decimal
import uuid

import pydantic
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

SESSION = rpcfw.Depends(tx.session)


class Declined(rpcfw.ServiceError):
    pass


class Order(pydantic.BaseModel):
    cents: int


@dataclasses.dataclass
class Receipt:
    id: uuid.UUID
    total: decimal.Decimal


async def add(db, cents):
    await db.execute(text("UPDATE account SET cents = cents + :cents"), {"cents": cents})


@rpcfw.service("Shop")
class Shop:
    """`hooks` holds async functions that run inside the methods with their names."""

    def __init__(self):
        self.events, self.hooks = [], {}

    async def _note(self, name, value=None):
        if name in self.hooks:
            await self.hooks[name](value)
        self.events.append(name)

    @tx.step()
    @rpcfw.method(raises=[Declined], idempotent=True)
    async def pay(self, order: Order, *, db: AsyncSession = SESSION) -> Receipt:
        await add(db, -order.cents)
        await self._note("pay", db)
        return Receipt(uuid.uuid4(), decimal.Decimal(order.cents))

    @tx.compensate(pay)
    async def refund(self, result: Receipt, db: AsyncSession = SESSION) -> None:
        await add(db, int(result.total))
        await self._note("refund")

    @tx.step(external=True, timeout_s=1.0)
    @rpcfw.method(raises=[Declined])
    async def charge(self, *, card: str) -> bytes:
        await self._note("charge", tx.current())
        return card.encode()

    @tx.compensate(charge)
    async def void(self, card: str, result: bytes | None) -> None:
        await self._note("void", (tx.current(), card, result))

    @tx.reservation()
    async def hold(self, cents: int, db: AsyncSession = SESSION) -> None:
        await add(db, -cents)

    @tx.confirm(hold)
    async def keep(self) -> None:
        await self._note("keep")

    @tx.cancel(hold)
    async def release(self, cents: int, db: AsyncSession = SESSION) -> None:
        await add(db, cents)

    @tx.after_commit()
    async def mail(self, to: str) -> None:
        await self._note("mail", to)

    @tx.inbox()
    async def deposit(self, cents: int, db: AsyncSession = SESSION) -> None:
        await add(db, cents)

    async def nested(self) -> None:
        await self._note("nested")


class App:
    """An application whose server listens on a Unix socket in `folder`."""

    def __init__(self, url, folder, service=None, *, server=None, client=None, **options):
        self.service, self.address = service or Shop(), f"unix://{folder}/socket"
        self.store = SqlAlchemyStore(url)
        self.transactions = tx.Transactions("shop", self.store, **{"lease_s": 1000, **options})
        self.stub = self.transactions.stub(type(self.service), self.address, **(client or {}))
        self.server = self.transactions.serve(self.service, listen=self.address, **(server or {}))
        self.saga, self.wait = self.transactions.saga, self.transactions.wait

    async def __aenter__(self):
        await self.server.__aenter__()
        async with self.transactions.begin() as db:
            await db.execute(text("CREATE TABLE IF NOT EXISTS account (cents INTEGER)"))
            if await db.scalar(text("SELECT cents FROM account")) is None:
                await db.execute(text("INSERT INTO account VALUES (100)"))
        return self

    async def __aexit__(self, *error):
        await self.server.__aexit__(*error)

    async def value(self, query="SELECT cents FROM account"):
        async with self.transactions.begin() as db:
            return await db.scalar(text(query))

    @contextlib.asynccontextmanager
    async def aborted(self, **options):
        with contextlib.suppress(KeyError):
            async with self.saga(**options) as id:
                yield id
                raise KeyError


async def eventually(check):
    async with asyncio.timeout(60):
        while not (result := await check()):
            await asyncio.sleep(0.02)
    return result


def raising(error):
    async def hook(_):
        raise error

    return hook
