"""The shop in the `at` scheme. Each service makes its changes with ordinary SQL."""

from __future__ import annotations

import rpcfw
from examples.transactions.database import Database, Tables
from examples.transactions.schemes.at import at
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Cents, Key, NotEnoughMoney, Quantity, SoldOut
from examples.transactions.shop.orders import TransactionalOrders


@rpcfw.service("at.Stock")
class Stock:
    """Products."""

    def __init__(self, database: Database) -> None:
        self._database = database

    @at
    @rpcfw.method(idempotent=True, raises=[SoldOut])
    async def take(self, sku: Key, quantity: Quantity) -> int:
        """Take products out of the stock. Returns the price of one in cents."""
        return await self._database.transact(lambda rows: tables.change_stock(rows, sku, available=-quantity))


@rpcfw.service("at.Accounts")
class Accounts:
    """Money of the customers."""

    def __init__(self, database: Database) -> None:
        self._database = database

    @at
    @rpcfw.method(idempotent=True, raises=[NotEnoughMoney])
    async def pay(self, user: Key, cents: Cents) -> None:
        """Take money from an account."""
        await self._database.transact(lambda rows: tables.change_account(rows, user, available=-cents))


@rpcfw.service("at.Orders")
class Orders(TransactionalOrders[Stock, Accounts]):
    """Orders of the customers."""

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        async with self._transaction("at") as number:
            cents = quantity * await self._stock.take(sku, quantity)
            await self._accounts.pay(user, cents)
            await self._orders.write(number, user, sku, quantity, cents)
        return number

    @at
    @rpcfw.idempotent
    async def write(self, number: Key, user: Key, sku: Key, quantity: Quantity, cents: Cents) -> None:
        """Write an order that is paid."""

        def write(rows: Tables) -> None:
            tables.write_order(rows, number, user, sku, quantity, cents)
            tables.confirm_order(rows, number)

        await self._database.transact(write)
