"""The services that `tests.faults.sagas` kills. Each runs in its own process, with its own database.

    python -m tests.faults.saga_shop SERVICE VERSION REGISTRY_URL DATABASE_URL

The tables have no constraints that would hide a duplicate, except for the idempotency keys of the payment provider.
"""

import asyncio
import sys
from dataclasses import dataclass

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, requires
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

PRICES = {"tea": 300, "rice": 170, "salt": 45, "vase": 2900}
USERS = ["ada", "bob", "eve", "kim", "lee", "max"]
POINTS = 7
"""The loyalty points that each order costs."""
CUSTOMER_TOKEN, SERVICE_TOKEN = "customer-token", "service-token"
LEASE_S, STEP_TIMEOUT_S, SAGA_TIMEOUT_S = 2.0, 2.0, 8.0
SESSION = rpcfw.Depends(tx.session)


class Declined(rpcfw.ServiceError):
    user: str


@dataclass
class Event:
    key: str
    position: int


EVENTS = tx.Topic("events", Event)


async def run(db, statement, **values):
    return await db.execute(text(statement), values)


class Messaging:
    """Numbers the messages of each key, and records the order in which the other service's messages arrive."""

    def __init__(self, transactions):
        self._transactions = transactions

    async def _announce(self, db, key):
        count = "UPDATE sent SET total = total + 1 WHERE key = :key RETURNING total"
        position = (await run(db, count, key=key)).scalar_one()
        await self._transactions.send(db, EVENTS, Event(key, position), key=key)

    @tx.inbox()
    @requires("transactions")
    async def receive(self, event: Event, db: AsyncSession = SESSION) -> None:
        await run(db, "INSERT INTO received (key, position) VALUES (:key, :position)", **vars(event))


class Warehouses(Messaging):
    """The part of the stock service that is the same in both versions."""

    version: int

    async def _move(self, db, number, sku, warehouse, change):
        values = {"number": number, "sku": sku, "warehouse": warehouse, "change": change}
        await run(db, "UPDATE units SET units = units + :change WHERE sku = :sku", **values)
        await run(
            db, f"INSERT INTO moves VALUES (:number, :sku, :warehouse, :change, {self.version})", **values
        )
        await self._announce(db, sku)

    @tx.after_commit()
    @requires("transactions")
    async def ship(self, number: str, db: AsyncSession = SESSION) -> None:
        await run(db, "INSERT INTO shipments VALUES (:number)", number=number)


@rpcfw.service("shop.Stock")
class Stock1(Warehouses):
    version = 1

    @tx.step()
    @requires("transactions")
    async def take(self, number: str, sku: str, db: AsyncSession = SESSION) -> int:
        await self._move(db, number, sku, "main", -1)
        return PRICES[sku]

    @tx.compensate(take)
    async def put_back(self, number: str, sku: str, db: AsyncSession = SESSION) -> None:
        await self._move(db, number, sku, "main", 1)
        if sku == "vase":  # this keeps some transactions unfinished until the deployment
            raise RuntimeError("version 1 cannot put back a vase")


@rpcfw.service("shop.Stock")
class Stock2(Warehouses):
    version = 2

    @tx.step()
    @requires("transactions")
    async def take(self, number: str, sku: str, warehouse: str = "main", db: AsyncSession = SESSION) -> int:
        await self._move(db, number, sku, warehouse, -1)
        return PRICES[sku]

    @tx.compensate(take)
    async def put_back(self, number: str, sku: str, warehouse: str, db: AsyncSession = SESSION) -> None:
        await self._move(db, number, sku, warehouse, 1)


@rpcfw.service("shop.Payments")
@requires("transactions")
class Payments:
    def __init__(self, provider):
        self._provider = provider

    @tx.reservation()
    async def hold(self, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, user, -points, points)

    @tx.confirm(hold)
    async def spend(self, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, user, 0, -points)

    @tx.cancel(hold)
    async def release(self, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, user, points, -points)

    @tx.step(external=True, timeout_s=STEP_TIMEOUT_S)
    @rpcfw.method(raises=[Declined])
    async def charge(self, number: str, user: str, cents: int) -> None:
        if user == "eve":
            raise Declined(user)
        await self._request("VALUES (:key, :number, :cents)", number=number, cents=cents)

    @tx.compensate(charge)
    async def refund(self) -> None:
        await self._request(
            "SELECT :key, number, -cents FROM ledger WHERE key = :old", old=tx.current().step_key
        )

    async def _change(self, db, user, free, held):
        update = "UPDATE points SET free = free + :free, held = held + :held WHERE name = :user"
        await run(db, update, user=user, free=free, held=held)

    async def _request(self, entry, **values):
        async with self._provider.begin() as db:
            await run(
                db, f"INSERT INTO ledger {entry} ON CONFLICT DO NOTHING", key=tx.current().key, **values
            )
        await asyncio.sleep(0.1)  # the provider has acted, and its reply is on the way


@rpcfw.service("shop.Book")
class Book(Messaging):
    @tx.step()
    @requires("transactions")
    async def record(self, number: str, user: str, sku: str, cents: int, db: AsyncSession = SESSION) -> None:
        values = {"number": number, "user": user, "sku": sku, "cents": cents}
        await run(db, "INSERT INTO orders VALUES (:number, :user, :sku, :cents)", **values)
        await self._announce(db, user)

    @tx.compensate(record)
    async def erase(self, number: str, user: str, db: AsyncSession = SESSION) -> None:
        await run(db, "DELETE FROM orders WHERE number = :number", number=number)
        await self._announce(db, user)


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self, transactions, stubs, options):
        self._transactions, self._stubs, self._options = transactions, stubs, options

    @rpcfw.method(raises=[Declined, tx.Aborted, tx.AlreadyStarted, tx.OutcomeUnknown])
    async def place(self, number: str, user: str, sku: str) -> None:
        stock, payments, book = self._stubs
        async with self._transactions.saga(id=number, timeout_s=SAGA_TIMEOUT_S):
            cents = await stock.take(number, sku, **self._options)
            await asyncio.gather(payments.hold(user, POINTS), stock.ship(number))
            await payments.charge(number, user, cents)
            await book.record(number, user, sku, cents)
            if user == "max":  # declined after every step has taken effect
                raise Declined(user)


async def serve(name, version, registry, database):
    """Serve until killed. `database` has a placeholder for the name of the database."""
    transactions = tx.Transactions(name, SqlAlchemyStore(database.format(name)), lease_s=LEASE_S)
    stock_class = {"1": Stock1, "2": Stock2}[version]

    def stub(interface):
        return transactions.stub(interface, registry, middleware=[BearerToken(SERVICE_TOKEN)])

    if name == "orders":
        stubs = stub(stock_class), stub(Payments), stub(Book)
        transactions.route(EVENTS, stubs[0].receive)
        options = {"warehouse": "east"} if stock_class is Stock2 else {}
        services = [Orders(transactions, stubs, options), Book(transactions)]
    elif name == "stock":
        transactions.route(EVENTS, stub(Book).receive)
        services = [stock_class(transactions)]
    else:
        provider = database.format("provider").replace("postgresql:", "postgresql+psycopg:")
        services = [Payments(create_async_engine(provider))]
    users = {CUSTOMER_TOKEN: Principal("customer"), SERVICE_TOKEN: Principal("shop", {"transactions"})}
    login = Login(StaticTokens(users))
    server = transactions.serve(*services, listen="tcp://127.0.0.1:0", middleware=[login])
    async with server, rpcfw.register(server, registry):
        print("the service is ready", flush=True)
        await server.wait_closed()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
