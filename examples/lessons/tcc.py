"""Try-confirm-cancel (TCC): reserve first, and then confirm or cancel every reservation.

A shop reserves money at a bank. Unlike a saga's step, the reservation does not spend the money. It only holds it,
so that neither the confirmation nor the cancellation can fail for lack of funds.

It requires `pip install 'rpcfw[transactions]'`. Copy the file to any folder and run `python tcc.py`.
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

CHANGE = text("UPDATE account SET free = free + :free, held = held + :held")


@rpcfw.service
class Account:
    """An account whose money is either free or held for a transaction."""

    @tx.reservation()
    async def hold(self, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(CHANGE, {"free": -cents, "held": cents})

    @tx.confirm(hold)
    async def pay(self, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(CHANGE, {"free": 0, "held": -cents})

    @tx.cancel(hold)
    async def release(self, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(CHANGE, {"free": cents, "held": -cents})


class SoldOut(Exception):
    """The shop cannot deliver the product."""


async def check(bank: tx.Transactions, phase: str, *, free: int, held: int) -> None:
    async with bank.begin() as db:
        rows = await db.execute(text("SELECT free, held FROM account"))
        account = rows.one()
    print(f"  after {phase}: {account.free} cents are free, and {account.held} are held")
    assert account == (free, held)


async def main(folder: str) -> None:
    bank = tx.Transactions("bank", SqlAlchemyStore(f"sqlite:///{folder}/bank.db"))
    shop = tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{folder}/shop.db"))

    async with bank.serve(Account()) as server:
        async with bank.begin() as db:
            await db.execute(text("CREATE TABLE account (free INTEGER CHECK (free >= 0), held INTEGER)"))
            await db.execute(text("INSERT INTO account VALUES (100, 0)"))
        account = shop.stub(Account, server.endpoint)

        async with shop:
            print("Ada has 100 cents, and orders tea for 30.")
            async with shop.saga(id="order-1"):  # `saga()` also coordinates reservations
                await account.hold(30)
                await check(bank, "try", free=70, held=30)
            print("  the order succeeds, so the bank pays the money")
            await shop.wait("order-1")  # confirmations and cancellations run in the background
            await check(bank, "confirm", free=70, held=0)

            print("\nShe orders cake for 50.")
            try:
                async with shop.saga(id="order-2"):
                    await account.hold(50)
                    await check(bank, "try", free=20, held=50)
                    raise SoldOut
            except SoldOut:
                print("  the cake is sold out, so the bank releases the money")
            await shop.wait("order-2")
            await check(bank, "cancel", free=70, held=0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))
