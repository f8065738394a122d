"""A saga with `rpcfw.transactions`. Stock and money are taken immediately and returned if the order fails."""

import rpcfw
from examples.transactions.database import Held
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Cents, Key, NotEnoughMoney, Quantity, SoldOut
from examples.transactions.shop.orders import LibraryOrders
from rpcfw import transactions as tx

SESSION = rpcfw.Depends(tx.session)


@rpcfw.service("shop.saga.Stock")
class Stock:
    """Products."""

    @tx.step()
    @rpcfw.method(idempotent=True, raises=[SoldOut])
    async def take(self, sku: Key, quantity: Quantity, db: Held = SESSION) -> int:
        """Take products out of the stock, and return the unit price in cents."""
        return await db.run(lambda rows: tables.change_stock(rows, sku, available=-quantity))

    @tx.compensate(take)
    async def give_back(self, sku: str, quantity: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_stock(rows, sku, available=quantity))


@rpcfw.service("shop.saga.Accounts")
class Accounts:
    """Money of the customers."""

    @tx.step()
    @rpcfw.method(idempotent=True, raises=[NotEnoughMoney])
    async def pay(self, user: Key, cents: Cents, db: Held = SESSION) -> None:
        """Take money from an account."""
        await db.run(lambda rows: tables.change_account(rows, user, available=-cents))

    @tx.compensate(pay)
    async def refund(self, user: str, cents: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_account(rows, user, available=cents))


@rpcfw.service("shop.saga.Orders")
class Orders(LibraryOrders[Stock, Accounts]):
    """Orders of the customers."""

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        async with self._order("saga") as number:
            cents = quantity * await self._stock.take(sku, quantity)
            await self._accounts.pay(user, cents)
            await self._orders.write(number, user, sku, quantity, cents)
        return number

    @tx.after_commit()
    @rpcfw.idempotent
    async def write(
        self, number: Key, user: Key, sku: Key, quantity: Quantity, cents: Cents, db: Held = SESSION
    ) -> None:
        """Write an order that is paid."""
        await db.run(lambda rows: tables.write_paid_order(rows, number, user, sku, quantity, cents))
