"""A transactional outbox: a message is sent if, and only if, its database transaction commits.

If you commit a change and then publish an event, a crash in between loses the event. The outbox stores both in one
transaction, and delivers the message later. It can arrive twice, so the receiver's inbox skips duplicates.

It requires `pip install 'rpcfw[transactions]'`. Copy the file to any folder and run `python outbox.py`.
"""

import asyncio
import contextlib
import logging
import sys
import tempfile
from dataclasses import dataclass

import rpcfw
from rpcfw import transactions as tx

try:
    import aiosqlite  # noqa: F401 - the driver, which SQLAlchemy loads later
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
except ImportError:
    sys.exit("This lesson requires an extra: pip install 'rpcfw[transactions]'")


@dataclass
class Sale:
    """The message that reports a sold product."""

    sku: str


SOLD = tx.Topic("stock.sold", Sale)


@rpcfw.service
class Reports:
    """Records the shop's sales in another database."""

    @tx.inbox()
    async def count(self, sale: Sale, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(text("INSERT INTO sales VALUES (:sku)"), {"sku": sale.sku})
        print(f"  the office records {sale.sku}")


async def sell(shop: tx.Transactions, db: AsyncSession, sku: str) -> None:
    """Store a sale and its message in the same transaction."""
    await db.execute(text("INSERT INTO sales VALUES (:sku)"), {"sku": sku})
    await shop.send(db, SOLD, Sale(sku))


async def create_table(application: tx.Transactions) -> None:
    async with application.begin() as db:
        await db.execute(text("CREATE TABLE sales (sku TEXT)"))


async def check(name: str, application: tx.Transactions, expected: list[str]) -> None:
    async with application.begin() as db:
        sales = list(await db.scalars(text("SELECT sku FROM sales")))
    print(f"  sales in the {name}'s database: {sales}")
    assert sales == expected


async def sell_and_stop(database: str) -> None:
    """Run the shop without a route, so that its messages stay in the outbox, as after a crash."""
    async with tx.Transactions("shop", SqlAlchemyStore(database)) as shop:
        await create_table(shop)

        print("A shop reports its sales to an office. It sells tea, and commits the sale with its message.")
        async with shop.begin() as db:
            await sell(shop, db, "tea")

        print("It starts to sell rice, but rolls back, which also discards the message.")
        with contextlib.suppress(LookupError):
            async with shop.begin() as db:
                await sell(shop, db, "rice")
                raise LookupError("the rice is sold out")
        await check("shop", shop, ["tea"])


async def restart_and_deliver(database: str, office: rpcfw.Endpoint) -> None:
    """Run the shop until its outbox is empty, and simulate the loss of the first reply."""
    shop = tx.Transactions("shop", SqlAlchemyStore(database))
    reports = shop.stub(Reports, office)
    deliveries: list[str] = []

    async def deliver(sale: Sale) -> None:
        deliveries.append(sale.sku)
        print(f"  the outbox delivers {sale.sku}")
        await reports.count(sale)
        if len(deliveries) == 1:
            print("  the reply is lost, so the message stays in the outbox")
            raise ConnectionError

    shop.route(SOLD, deliver)
    async with shop:
        await shop.wait_idle(timeout_s=60)
    assert deliveries == ["tea", "tea"]


async def main(folder: str) -> None:
    shop_database = f"sqlite:///{folder}/shop.db"
    office = tx.Transactions("office", SqlAlchemyStore(f"sqlite:///{folder}/office.db"))
    async with office.serve(Reports()) as server:
        await create_table(office)

        await sell_and_stop(shop_database)
        print("\nThe shop stops before it has delivered anything.")
        await check("office", office, [])

        print("\nThe shop restarts, and finds the message in its outbox.")
        await restart_and_deliver(shop_database, server.endpoint)

        print("\nThe message arrived twice, but the office's inbox skipped the duplicate.")
        await check("office", office, ["tea"])


if __name__ == "__main__":
    # rpcfw would warn about the deliveries that fail on purpose.
    logging.getLogger("rpcfw.transactions").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))
