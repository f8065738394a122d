"""A variant of the `messages` shop that sends the first message as a half message instead of using an outbox."""

import rpcfw
from examples.transactions.context import wanted_gid
from examples.transactions.contract import Aborted
from examples.transactions.database import Tables
from examples.transactions.machine import Outcome
from examples.transactions.shop.contract import FAILURES, Key, Quantity, Shop
from examples.transactions.shop.messages import Book, Order, OrderPlaced


class _Known(Exception):
    """The order already exists, so it must not be sent again."""


@rpcfw.service("half.Orders")
class Orders(Shop):
    """Orders of the customers."""

    def __init__(self, book: Book) -> None:
        self._book = book

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        order = Order(wanted_gid("half"), user, sku, quantity)

        def place(rows: Tables) -> None:
            if not self._book.write(rows, order):
                raise _Known

        try:
            await self._book.mailbox.transact_with(OrderPlaced(order), place)
        except _Known:
            pass  # report the outcome of the existing order
        except rpcfw.RpcError as error:
            raise Aborted(order.number, str(error)) from error
        return await self._book.bought(order)

    @rpcfw.idempotent
    async def outcome(self, number: Key) -> Outcome:
        """Wait for the outcome of an order. If it has not been placed yet, it is aborted."""
        return await self._book.outcome(number)
