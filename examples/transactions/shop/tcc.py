"""TCC with `rpcfw.transactions`. Each service makes a reservation, then confirms or cancels it."""

import rpcfw
from examples.transactions.database import Held
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Cents, Key, NotEnoughMoney, Quantity, SoldOut
from examples.transactions.shop.orders import LibraryOrders
from rpcfw import transactions as tx

SESSION = rpcfw.Depends(tx.session)


@rpcfw.service("shop.tcc.Stock")
class Stock:
    """Products."""

    @tx.reservation()
    @rpcfw.method(idempotent=True, raises=[SoldOut])
    async def reserve(self, sku: Key, quantity: Quantity, db: Held = SESSION) -> int:
        """Reserve products and return the unit price in cents."""
        return await db.run(lambda rows: tables.change_stock(rows, sku, available=-quantity, frozen=quantity))

    @tx.confirm(reserve)
    async def take(self, sku: str, quantity: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_stock(rows, sku, frozen=-quantity))

    @tx.cancel(reserve)
    async def give_back(self, sku: str, quantity: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_stock(rows, sku, available=quantity, frozen=-quantity))


@rpcfw.service("shop.tcc.Accounts")
class Accounts:
    """Money of the customers."""

    @tx.reservation()
    @rpcfw.method(idempotent=True, raises=[NotEnoughMoney])
    async def reserve(self, user: Key, cents: Cents, db: Held = SESSION) -> None:
        """Reserve money in an account."""
        await db.run(lambda rows: tables.change_account(rows, user, available=-cents, frozen=cents))

    @tx.confirm(reserve)
    async def take(self, user: str, cents: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_account(rows, user, frozen=-cents))

    @tx.cancel(reserve)
    async def give_back(self, user: str, cents: int, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.change_account(rows, user, available=cents, frozen=-cents))


@rpcfw.service("shop.tcc.Orders")
class Orders(LibraryOrders[Stock, Accounts]):
    """Orders of the customers."""

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        async with self._order("tcc") as number:
            cents = quantity * await self._stock.reserve(sku, quantity)
            await self._accounts.reserve(user, cents)
            await self._orders.write(number, user, sku, quantity, cents)
        return number

    @tx.reservation()
    @rpcfw.idempotent
    async def write(
        self, number: Key, user: Key, sku: Key, quantity: Quantity, cents: Cents, db: Held = SESSION
    ) -> None:
        """Write an order that is yet to be confirmed."""
        await db.run(lambda rows: tables.write_order(rows, number, user, sku, quantity, cents))

    @tx.confirm(write)
    async def confirm(self, number: str, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.confirm_order(rows, number))

    @tx.cancel(write)
    async def remove(self, number: str, db: Held = SESSION) -> None:
        await db.run(lambda rows: tables.remove_order(rows, number))
