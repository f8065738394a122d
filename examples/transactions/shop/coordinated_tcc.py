"""The `tcc` shop on the example coordinator."""

from typing import Any

import rpcfw
from examples.transactions.schemes.tcc import tcc
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Cents, Key, NotEnoughMoney, Quantity, SoldOut
from examples.transactions.shop.orders import Service, TransactionalOrders


@rpcfw.service("tcc.Stock")
class Stock(Service):
    """Products."""

    @tcc(confirm="take", cancel="give_back")
    @rpcfw.method(idempotent=True, raises=[SoldOut])
    async def reserve(self, sku: Key, quantity: Quantity) -> int:
        """Reserve products and return the unit price in cents."""
        return await self._database.transact(
            lambda rows: tables.change_stock(rows, sku, available=-quantity, frozen=quantity)
        )

    @rpcfw.local
    async def take(self, sku: str, quantity: int) -> None:
        """Confirm the sale of the reserved products."""
        await self._database.transact(lambda rows: tables.change_stock(rows, sku, frozen=-quantity))

    @rpcfw.local
    async def give_back(self, sku: str, quantity: int) -> None:
        """Return the reserved products to the stock."""
        await self._database.transact(
            lambda rows: tables.change_stock(rows, sku, available=quantity, frozen=-quantity)
        )


@rpcfw.service("tcc.Accounts")
class Accounts(Service):
    """Money of the customers."""

    @tcc(confirm="take", cancel="give_back")
    @rpcfw.method(idempotent=True, raises=[NotEnoughMoney])
    async def reserve(self, user: Key, cents: Cents) -> None:
        """Reserve money in an account."""
        await self._database.transact(
            lambda rows: tables.change_account(rows, user, available=-cents, frozen=cents)
        )

    @rpcfw.local
    async def take(self, user: str, cents: int) -> None:
        """Charge the reserved money."""
        await self._database.transact(lambda rows: tables.change_account(rows, user, frozen=-cents))

    @rpcfw.local
    async def give_back(self, user: str, cents: int) -> None:
        """Release the reserved money."""
        await self._database.transact(
            lambda rows: tables.change_account(rows, user, available=cents, frozen=-cents)
        )


@rpcfw.service("tcc.Orders")
class Orders(TransactionalOrders[Stock, Accounts]):
    """Orders of the customers."""

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        async with self._transaction("tcc") as number:
            cents = quantity * await self._stock.reserve(sku, quantity)
            await self._accounts.reserve(user, cents)
            await self._orders.write(number, user, sku, quantity, cents)
        return number

    @tcc(confirm="confirm", cancel="remove")
    @rpcfw.idempotent
    async def write(self, number: Key, user: Key, sku: Key, quantity: Quantity, cents: Cents) -> None:
        """Write an order that is yet to be confirmed."""
        await self._database.transact(
            lambda rows: tables.write_order(rows, number, user, sku, quantity, cents)
        )

    @rpcfw.local
    async def confirm(self, number: str, *_: Any) -> None:
        """Confirm the order."""
        await self._database.transact(lambda rows: tables.confirm_order(rows, number))

    @rpcfw.local
    async def remove(self, number: str, *_: Any) -> None:
        """Delete the order."""
        await self._database.transact(lambda rows: tables.remove_order(rows, number))
