"""A library application that charges a payment provider and sends ordered events, while its hosts fail.

It covers the parts of `rpcfw.transactions` that `shop` does not use::

    rpcfw sim run tests/sim/transactions/payments.py:scenario --seeds 100
"""

import asyncio
import contextlib

import rpcfw
from examples.transactions.database import Held, SqliteDatabase
from examples.transactions.database.store import DatabaseStore, schema
from rpcfw import transactions as tx
from rpcfw.testing import random_schedule
from rpcfw.testing.sqlite import connect

POINTS = [
    "external step is to run",
    "external step has run",
    "follow-up has run",
    "message is delivered",
    "step is to commit",
    "transaction is to commit",
    "transactions are written",
]
FAULTS = ["crash", "pause", "partition", "one_way", "slow", "lossy", "duplicate"]
HOSTS = ["orders", "payments"]
PAID = tx.Topic("paid", str)
TABLE = "CREATE TABLE IF NOT EXISTS paid (position INTEGER PRIMARY KEY, number TEXT)"


@rpcfw.service("sim.Payments")
class Payments:
    def __init__(self, charges, rng):
        self._charges, self._rng = charges, rng

    @tx.step(external=True, timeout_s=2.0)
    @rpcfw.idempotent
    async def charge(self, number: str) -> None:
        self._charges[tx.current().key] = number
        await asyncio.sleep(self._rng.expovariate(2.0))

    @tx.compensate(charge)
    async def refund(self) -> None:
        self._charges.pop(tx.current().step_key, None)


@rpcfw.service("sim.Orders")
class Orders:
    def __init__(self, transactions):
        self._transactions = transactions
        self._payments = transactions.stub(Payments, "tcp://payments:7000")
        self._orders = transactions.stub(Orders, "tcp://orders:7000")

    @rpcfw.method(raises=[tx.Aborted, tx.AlreadyStarted, tx.OutcomeUnknown])
    async def place(self, number: str, is_cancelled: bool) -> None:
        async with self._transactions.saga(id=number, timeout_s=5.0):
            await self._payments.charge(number)
            await self._orders.write(number)
            if is_cancelled:
                raise tx.Aborted(number, "the customer has cancelled")

    @tx.after_commit()
    async def write(self, number: str, db: Held = rpcfw.Depends(tx.session)) -> None:
        await db.run(lambda rows: rows.run("INSERT INTO paid (number) VALUES (?)", number))
        await self._transactions.send(db, PAID, number, key="paid")


async def scenario(simulation):
    """Exactly the paid orders are charged, once each, and their events first arrive in commit order."""
    rng, charges, events, connections, replies = simulation.rng, {}, [], [], {}

    async def receive(number):
        if rng.random() < 0.2:
            raise ConnectionError("the consumer is unavailable")
        events.append(number)

    async def serve(host):
        def opened(path):
            connections.append(connect(host.disk, path))  # apsw warns about connections that a crash drops
            return connections[-1]

        store = DatabaseStore(SqliteDatabase("app.db", [*schema(""), TABLE], opened))
        transactions = tx.Transactions(host.name, store, lease_s=5.0)
        transactions.route(PAID, receive)
        service = Orders(transactions) if host.name == "orders" else Payments(charges, rng)
        async with transactions.serve(service, listen="tcp://0.0.0.0:7000") as server:
            await server.wait_closed()

    def column(query):
        with contextlib.closing(connect(simulation.host("orders").disk, "app.db")) as database:
            return [value for (value,) in database.execute(query).fetchall()]

    async def place(orders, number):
        await asyncio.sleep(rng.uniform(0.0, 8.0))
        try:
            await orders.place(number, rng.random() < 0.2)
            replies[number] = True
        except tx.Aborted:
            replies[number] = False
        except rpcfw.RpcError, tx.AlreadyStarted, tx.OutcomeUnknown:
            pass  # either outcome is possible

    for name in HOSTS:
        simulation.host(name, serve)
    faults = random_schedule(rng, HOSTS, 8.0, kinds=FAULTS, mean_gap_s=2.0)
    nemesis = simulation.inject(faults.at_points(rng, POINTS))
    async with rpcfw.connect("tcp://orders:7000", timeout_s=10.0) as client:
        await asyncio.gather(*(place(client.stub(Orders), f"order-{number}") for number in range(12)))
    await nemesis
    for _ in range(60):
        await asyncio.sleep(5.0)
        left = column(
            "SELECT id FROM rpcfw_transactions WHERE delete_at IS NULL UNION SELECT id FROM rpcfw_outbox"
        )
        if not left:
            break
    assert not left, left
    paid = column("SELECT number FROM paid ORDER BY position")
    assert sorted(charges.values()) == sorted(paid)
    assert [*dict.fromkeys(events)] == paid
    assert {number: number in paid for number in replies} == replies
