"""The services that `tests.faults.sagas` kills. Each runs in its own process.

    python -m tests.faults.saga_shop SERVICE VERSION LISTEN_URL REGISTRY_URL DATABASE_URL PROVIDER_URL

This module also runs on the release that `--upgrade-from` names, so it can only use the API of that release.
The tables have no constraints that would hide a duplicate, except for the idempotency keys of the payment provider.
"""

import asyncio
import contextlib
import math
import sys
from dataclasses import dataclass

from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, requires
from rpcfw.balancer import ConsistentHash, by_argument
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

PRICES = {"tea": 300, "rice": 170, "salt": 45, "vase": 2900}
USERS = ["ada", "bob", "eve", "kim", "lee", "max"]
POINTS = 7
"""The loyalty points that each order costs."""
CUSTOMER_TOKEN, SERVICE_TOKEN = "customer-token", "service-token"
LEASE_S, STEP_TIMEOUT_S, SAGA_TIMEOUT_S = 2.0, 2.0, 8.0
SESSION = rpcfw.Depends(tx.session)
KEY_PREFIX, NOTE_PREFIX = "key of ", "note on "
LIBRARY = rpcfw.__path__[0]
_POOL_USERS = 30
"""More than the size of the store's pool."""


class Declined(rpcfw.ServiceError):
    user: str


@dataclass
class Event:
    key: str
    position: int


@dataclass
class NotedEvent(Event):
    """The message that version 2 of the order service sends."""

    note: str = ""


async def run(db, statement, **values):
    return await db.execute(text(statement), values)


async def store_event(db, table, event):
    insert = f"INSERT INTO {table} (key, position, note) VALUES (:key, :position, :note)"
    await run(db, insert, **{"note": "", **vars(event)})


class Sender:
    """Numbers and records the messages of each key. Each database has its own keys."""

    def __init__(self, transactions, topic, database):
        self._transactions, self._topic, self._database = transactions, topic, database

    async def _announce(self, db, subject):
        key = f"{KEY_PREFIX}{subject} in {self._database}"
        count = """INSERT INTO counters VALUES (:key, 1)
            ON CONFLICT (key) DO UPDATE SET total = counters.total + 1 RETURNING total"""
        event = self._topic.type(key, (await run(db, count, key=key)).scalar_one())
        if isinstance(event, NotedEvent):
            event.note = f"{NOTE_PREFIX}{subject} {event.position}"
        await store_event(db, "sent", event)
        await self._transactions.send(db, self._topic, event, key=key)


def journal_of(event_type):
    """Return the receiver of the order service's messages. An inbox has one database: the first shard."""

    @rpcfw.service("shop.Journal")
    @requires("transactions")
    class Journal:
        def __init__(self, transactions):
            self._transactions = transactions

        @tx.inbox()
        async def receive(self, event: event_type, db: AsyncSession = SESSION) -> None:
            await store_event(db, "received", event)

        async def observe(self, event: event_type) -> None:
            """Record each delivery, including the duplicates that an inbox would hide."""
            insert = """INSERT INTO observed (key, position)
                SELECT :key, :position WHERE NOT EXISTS (SELECT FROM outages)"""
            async with self._transactions.begin() as db:
                if not (await run(db, insert, **vars(event))).rowcount:
                    raise rpcfw.RpcError(rpcfw.Code.ABORTED, "the journal is closed")

    return Journal


class Warehouses(Sender):
    """The part of the stock service that is the same in both versions."""

    version: int

    async def _move(self, db, number, sku, warehouse, change):
        values = {"number": number, "sku": sku, "warehouse": warehouse, "change": change}
        await run(db, "UPDATE units SET units = units + :change WHERE sku = :sku", **values)
        insert = "INSERT INTO moves VALUES (:number, :sku, :warehouse, :change, :version, :library)"
        await run(db, insert, version=self.version, library=LIBRARY, **values)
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
    def __init__(self, provider, database):
        self._provider, self._database = provider, database

    @tx.reservation()
    async def hold(self, number: str, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, number, user, -points, points)

    @tx.confirm(hold)
    async def spend(self, number: str, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, number, user, 0, -points)

    @tx.cancel(hold)
    async def release(self, number: str, user: str, points: int, db: AsyncSession = SESSION) -> None:
        await self._change(db, number, user, points, -points)

    @tx.step(external=True, timeout_s=STEP_TIMEOUT_S)
    @rpcfw.method(raises=[Declined])
    async def charge(self, number: str, user: str, cents: int) -> None:
        if user == "eve":
            raise Declined(user)
        await self._request("VALUES (:key, :number, :cents, :payer)", number=number, cents=cents)

    @tx.compensate(charge)
    async def refund(self) -> None:
        await self._request(
            "SELECT :key, number, -cents, :payer FROM ledger WHERE key = :old", old=tx.current().step_key
        )

    async def _change(self, db, number, user, free, held):
        update = "UPDATE points SET free = free + :free, held = held + :held WHERE name = :user"
        await run(db, update, user=user, free=free, held=held)
        await run(db, "INSERT INTO holds VALUES (:number, :free, :held)", number=number, free=free, held=held)

    async def _request(self, entry, **values):
        async with self._provider.begin() as db:
            insert = f"INSERT INTO ledger {entry} ON CONFLICT DO NOTHING"
            await run(db, insert, key=tx.current().key, payer=self._database, **values)
        await asyncio.sleep(0.1)  # the provider has acted, and its reply is on the way


@rpcfw.service("shop.Book")
class Book(Sender):
    @tx.inbox()
    @requires("transactions")
    async def receive(self, event: Event, db: AsyncSession = SESSION) -> None:
        await store_event(db, "received", event)

    @tx.step()
    @requires("transactions")
    async def record(self, number: str, user: str, sku: str, cents: int, db: AsyncSession = SESSION) -> None:
        values = {"number": number, "user": user, "sku": sku, "cents": cents, "library": LIBRARY}
        await run(db, "INSERT INTO orders VALUES (:number, :user, :sku, :cents, :library)", **values)
        await self._announce(db, user)

    @tx.compensate(record)
    async def erase(self, number: str, user: str, db: AsyncSession = SESSION) -> None:
        await run(db, "DELETE FROM orders WHERE number = :number", number=number)
        await self._announce(db, user)


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self, transactions, stubs, options):
        self._transactions, self._options = transactions, options
        self._stock, self._payments, self._book = stubs

    @rpcfw.method(raises=[Declined, tx.Aborted, tx.AlreadyStarted, tx.OutcomeUnknown])
    async def place(self, number: str, user: str, sku: str) -> None:
        async with self._transactions.saga(id=number, timeout_s=SAGA_TIMEOUT_S):
            cents = await self._take_and_pay(number, user, sku)
            await self._book.record(number, user, sku, cents)
            if user == "max":  # declined after every step has taken effect
                raise Declined(user)

    @rpcfw.method(raises=[tx.Aborted, tx.OutcomeUnknown])
    async def place_with_busy_pool(self, number: str, user: str, sku: str) -> bool:
        """Place an order while other code uses the whole pool for longer than the lease.

        Return whether the pool was exhausted.
        """
        holders, release = [], asyncio.Event()

        async def occupy():
            with contextlib.suppress(Exception):  # waiting for the pool may time out
                async with self._transactions.begin() as db:
                    await run(db, "SELECT 1")
                    holders.append(db)
                    while not release.is_set():
                        await run(db, "SELECT pg_sleep(0.3)")

        users = asyncio.gather(*(occupy() for _ in range(_POOL_USERS)))
        try:
            await asyncio.sleep(0.2)
            async with self._transactions.saga(id=number, timeout_s=SAGA_TIMEOUT_S):
                await asyncio.sleep(1.25 * LEASE_S)
                cents = await self._take_and_pay(number, user, sku)
                was_exhausted = 0 < len(holders) < _POOL_USERS
                release.set()  # the last step may run in this process, and needs a connection
                await self._book.record(number, user, sku, cents)
        finally:
            release.set()
            await users
        return was_exhausted

    async def _take_and_pay(self, number, user, sku):
        cents = await self._stock.take(number, sku, **self._options)
        await asyncio.gather(self._payments.hold(number, user, POINTS), self._stock.ship(number))
        await self._payments.charge(number, user, cents)
        return cents


async def serve(name, version, *urls):
    """Serve until killed."""
    listen, registry, store, provider = urls
    transactions = tx.Transactions(name, SqlAlchemyStore(store), lease_s=LEASE_S)
    stock_class, event_type = {"1": (Stock1, Event), "2": (Stock2, NotedEvent)}[version]
    database = make_url(store).database

    def stub(interface, **options):
        return transactions.stub(interface, registry, middleware=[BearerToken(SERVICE_TOKEN)], **options)

    def sharded(interface):
        return stub(interface, balancer=ConsistentHash(by_argument("number"), bound=math.inf))

    if name == "orders":
        topic, journal = tx.Topic("events", event_type), stub(journal_of(event_type))
        transactions.route(topic, journal.observe)
        transactions.route(topic, journal.receive)
        stubs = sharded(stock_class), sharded(Payments), stub(Book)
        options = {"warehouse": "east"} if stock_class is Stock2 else {}
        services = [Orders(transactions, stubs, options), Book(transactions, topic, database)]
    elif name == "stock":
        topic = tx.Topic("events", Event)
        transactions.route(topic, stub(Book).receive)
        services = [stock_class(transactions, topic, database)]
        if database == "stock_1":
            services.append(journal_of(event_type)(transactions))
    else:
        engine = create_async_engine(provider.replace("postgresql:", "postgresql+psycopg:"))
        services = [Payments(engine, database)]
    users = {CUSTOMER_TOKEN: Principal("customer"), SERVICE_TOKEN: Principal("shop", {"transactions"})}
    login = Login(StaticTokens(users))
    server = transactions.serve(*services, listen=listen, middleware=[login])
    async with server, rpcfw.register(server, registry):
        print("the service is ready", flush=True)
        await server.wait_closed()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
