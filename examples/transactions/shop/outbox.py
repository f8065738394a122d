"""The outbox and inbox of `rpcfw.transactions`. Each service does its part and sends a message to the next one.

The messages and their handlers are those of the `messages` shop, but there is no broker.
"""

from typing import Any

import rpcfw
from examples.transactions.context import wanted_gid
from examples.transactions.database import Held
from examples.transactions.machine import Outcome
from examples.transactions.shop import messages
from examples.transactions.shop.contract import FAILURES, Key, Quantity, Shop
from examples.transactions.shop.messages import (
    OrderPaid,
    OrderPlaced,
    OrderRefused,
    PaymentRefused,
    ProductsTaken,
)
from rpcfw import transactions as tx

SESSION = rpcfw.Depends(tx.session)
TOPICS: dict[type, tx.Topic[Any]] = {
    kind: tx.Topic(kind.__name__, kind)
    for kind in (OrderPlaced, ProductsTaken, PaymentRefused, OrderPaid, OrderRefused)
}


def route(transactions: tx.Transactions, orders: Orders, stock: Stock, accounts: Accounts) -> None:
    """Route each topic to a method of one of the stubs."""
    transactions.route(TOPICS[OrderPlaced], stock.take)
    transactions.route(TOPICS[ProductsTaken], accounts.pay)
    transactions.route(TOPICS[PaymentRefused], stock.take_back)
    transactions.route(TOPICS[OrderPaid], orders.confirm)
    transactions.route(TOPICS[OrderRefused], orders.remove)


class _Sender:
    def __init__(self, transactions: tx.Transactions) -> None:
        self._transactions = transactions

    async def _send(self, db: Held, message: object) -> None:
        await self._transactions.send(db, TOPICS[type(message)], message)


@rpcfw.service("shop.outbox.Stock")
class Stock(_Sender):
    """Products."""

    @tx.inbox()
    async def take(self, message: OrderPlaced, db: Held = SESSION) -> None:
        await self._send(db, await db.run(lambda rows: messages.take(rows, message)))

    @tx.inbox()
    async def take_back(self, message: PaymentRefused, db: Held = SESSION) -> None:
        await self._send(db, await db.run(lambda rows: messages.take_back(rows, message)))


@rpcfw.service("shop.outbox.Accounts")
class Accounts(_Sender):
    """Money of the customers."""

    @tx.inbox()
    async def pay(self, message: ProductsTaken, db: Held = SESSION) -> None:
        await self._send(db, await db.run(lambda rows: messages.pay(rows, message)))


@rpcfw.service("shop.outbox.Orders")
class Orders(_Sender, Shop):
    """Orders of the customers."""

    def __init__(self, transactions: tx.Transactions, book: messages.Book) -> None:
        super().__init__(transactions)
        self._book = book

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        order = messages.Order(wanted_gid("outbox"), user, sku, quantity)
        async with self._transactions.begin() as db:
            await self._transactions.is_new(db, order.number)  # locks the number until the commit
            if await db.run(lambda rows: self._book.write(rows, order)):
                await self._send(db, OrderPlaced(order))
        return await self._book.bought(order)

    @rpcfw.idempotent
    async def outcome(self, number: Key) -> Outcome:
        """Wait for the outcome of an order. If it has not been placed yet, it is aborted."""
        async with self._transactions.begin() as db:
            await self._transactions.is_new(db, number)
            await db.run(lambda rows: self._book.close(rows, number))
        return await self._book.outcome(number)

    @tx.inbox()
    async def confirm(self, message: OrderPaid, db: Held = SESSION) -> None:
        await db.run(lambda rows: self._book.confirm(rows, message))
        self._book.notify(message)

    @tx.inbox()
    async def remove(self, message: OrderRefused, db: Held = SESSION) -> None:
        await db.run(lambda rows: self._book.remove(rows, message))
        self._book.notify(message)
