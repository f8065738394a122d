"""A saga: each step commits at once, and is undone by its compensation if a later step fails.

An order takes a product from the stock and then charges a card. Each service has its own database. Nothing stays
locked between the steps, so others can see a change that is undone later.

It requires `pip install 'rpcfw[transactions]'`. Copy the file to any folder and run `python saga.py`.
"""

import asyncio
import sys
import tempfile

import rpcfw
from rpcfw import transactions as tx

try:
    import aiosqlite  # noqa: F401 - the driver, which SQLAlchemy loads later
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
except ImportError:
    sys.exit("This lesson requires an extra: pip install 'rpcfw[transactions]'")


class Declined(rpcfw.ServiceError):
    """The user's card was declined."""

    user: str


@rpcfw.service
class Stock:
    """Takes a product from the stock, and returns its price in cents."""

    @tx.step()
    async def take(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> int:
        await db.execute(text("UPDATE stock SET units = units - 1 WHERE sku = :sku"), {"sku": sku})
        return 300

    @tx.compensate(take)
    async def put_back(self, sku: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(text("UPDATE stock SET units = units + 1 WHERE sku = :sku"), {"sku": sku})


@rpcfw.service
class Payments:
    """Charges cards through a payment provider."""

    @tx.step(external=True)
    @rpcfw.method(raises=[Declined])
    async def charge(self, user: str, cents: int) -> None:
        if user != "ada":  # call your provider here, with the idempotency key tx.current().key
            raise Declined(user)

    @tx.compensate(charge)
    async def refund(self, user: str) -> None:
        """Refund the charge with the key tx.current().step_key, if the provider has one."""


async def show_stock(warehouse: tx.Transactions) -> int:
    """Print and return the number of units in the warehouse's database."""
    async with warehouse.begin() as db:
        units: int = await db.scalar(text("SELECT units FROM stock"))
    print(f"  units in stock: {units}")
    return units


async def main(folder: str) -> None:
    warehouse = tx.Transactions("warehouse", SqlAlchemyStore(f"sqlite:///{folder}/warehouse.db"))
    billing = tx.Transactions("billing", SqlAlchemyStore(f"sqlite:///{folder}/billing.db"))
    shop = tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{folder}/shop.db"))

    async with warehouse.serve(Stock()) as stock_server, billing.serve(Payments()) as payments_server:
        async with warehouse.begin() as db:
            await db.execute(text("CREATE TABLE stock (sku TEXT, units INTEGER CHECK (units >= 0))"))
            await db.execute(text("INSERT INTO stock VALUES ('tea', 10)"))
        stock = shop.stub(Stock, stock_server.endpoint)
        payments = shop.stub(Payments, payments_server.endpoint)

        async def order(number: str, user: str) -> str | None:
            """Run one saga, and return its outcome."""
            try:
                async with shop.saga(id=number):
                    print("  step 1: take the tea from the stock")
                    cents = await stock.take("tea")
                    await show_stock(warehouse)
                    print(f"  step 2: charge {cents} cents")
                    await payments.charge(user, cents)
            except Declined:
                print("  the card is declined, so the compensation put_back undoes step 1")
            status = await shop.wait(number)  # compensations run in the background
            print(f"  the saga has {status.outcome}")
            return status.outcome

        async with shop:
            print("The stock has 10 units of tea. Ada orders one.")
            outcome = await order("order-1", "ada")
            assert outcome == "committed"
            units = await show_stock(warehouse)
            assert units == 9

            print("\nBob orders one too, but cannot pay.")
            outcome = await order("order-2", "bob")
            assert outcome == "aborted"
            units = await show_stock(warehouse)
            assert units == 9


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))
