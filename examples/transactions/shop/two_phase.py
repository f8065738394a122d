"""The shop in the `2pc` scheme. Changes are invisible until all branches have voted to commit."""

import rpcfw
from examples.transactions.schemes.two_phase import two_phase
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Cents, Key, NotEnoughMoney, Quantity, SoldOut
from examples.transactions.shop.orders import Service, TransactionalOrders


@rpcfw.service("two_phase.Stock")
class Stock(Service):
    """Products."""

    @two_phase(locks="sku")
    @rpcfw.method(idempotent=True, raises=[SoldOut])
    async def take(self, sku: Key, quantity: Quantity) -> int:
        """Take products out of the stock. Returns the price of one in cents."""
        return await self._database.transact(lambda rows: tables.change_stock(rows, sku, available=-quantity))


@rpcfw.service("two_phase.Accounts")
class Accounts(Service):
    """Money of the customers."""

    @two_phase(locks="user")
    @rpcfw.method(idempotent=True, raises=[NotEnoughMoney])
    async def pay(self, user: Key, cents: Cents) -> None:
        """Take money from an account."""
        await self._database.transact(lambda rows: tables.change_account(rows, user, available=-cents))


@rpcfw.service("two_phase.Orders")
class Orders(TransactionalOrders[Stock, Accounts]):
    """Orders of the customers."""

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        async with self._transaction("2pc") as number:
            cents = quantity * await self._stock.take(sku, quantity)
            await self._accounts.pay(user, cents)
            await self._orders.write(number, user, sku, quantity, cents)
        return number

    @two_phase(locks="number")
    @rpcfw.idempotent
    async def write(self, number: Key, user: Key, sku: Key, quantity: Quantity, cents: Cents) -> None:
        """Write an order."""
        order = number, user, sku, quantity, cents
        await self._database.transact(lambda rows: tables.write_paid_order(rows, *order))
