"""The shop on the example broker, without a coordinator. Each service does its part and notifies the next one.

    OrderPlaced -> stock -> ProductsTaken -> accounts -> OrderPaid -> orders
                   stock <- PaymentRefused <- accounts
                   stock -> OrderRefused -> orders

This is a choreographed saga. A service that rejects an order sends a message that makes the others compensate.
"""

import asyncio
import weakref

import msgspec

import rpcfw
from examples.transactions.context import wanted_gid
from examples.transactions.contract import Aborted, OutcomeUnknown
from examples.transactions.database import Tables
from examples.transactions.machine import Outcome
from examples.transactions.messages.mailbox import Mailbox, send
from examples.transactions.shop import tables
from examples.transactions.shop.contract import FAILURES, Key, NotEnoughMoney, Quantity, Shop, SoldOut

PATIENCE_S = 5.0
"""How long a customer waits for the outcome of an order."""
OUTCOMES = """CREATE TABLE IF NOT EXISTS order_outcomes (
    number VARCHAR(100) PRIMARY KEY, failure VARCHAR(100) NOT NULL, cents INTEGER NOT NULL
)"""
"""The table of order outcomes. `failure` is empty for a successful order."""


class Order(msgspec.Struct, frozen=True):
    """An order. `cents` is set once the price is known."""

    number: str
    user: str
    sku: str
    quantity: int
    cents: int = 0


class OrderPlaced(msgspec.Struct, frozen=True):
    """Asks the stock service to take the products."""

    order: Order


class ProductsTaken(msgspec.Struct, frozen=True):
    """Asks the account service to charge the customer."""

    order: Order


class PaymentRefused(msgspec.Struct, frozen=True):
    """Asks the stock service to restock the products."""

    order: Order


class OrderPaid(msgspec.Struct, frozen=True):
    """Asks the order service to confirm the order."""

    order: Order


class OrderRefused(msgspec.Struct, frozen=True):
    """Asks the order service to remove the order. `failure` is the name of the error."""

    order: Order
    failure: str


SUBSCRIBERS = {
    "OrderPlaced": ["stock"],
    "ProductsTaken": ["accounts"],
    "PaymentRefused": ["stock"],
    "OrderPaid": ["orders"],
    "OrderRefused": ["orders"],
}
"""The subscribers of each topic."""


def take(rows: Tables, message: OrderPlaced) -> ProductsTaken | OrderRefused:
    """Take the products out of the stock, and return the next message."""
    order = message.order
    try:
        price_cents = tables.change_stock(rows, order.sku, available=-order.quantity)
    except SoldOut:
        return OrderRefused(order, SoldOut.__name__)
    return ProductsTaken(msgspec.structs.replace(order, cents=order.quantity * price_cents))


def take_back(rows: Tables, message: PaymentRefused) -> OrderRefused:
    """Restock the products, and return the next message."""
    tables.change_stock(rows, message.order.sku, available=message.order.quantity)
    return OrderRefused(message.order, NotEnoughMoney.__name__)


def pay(rows: Tables, message: ProductsTaken) -> OrderPaid | PaymentRefused:
    """Charge the customer, and return the next message."""
    try:
        tables.change_account(rows, message.order.user, available=-message.order.cents)
    except NotEnoughMoney:
        return PaymentRefused(message.order)
    return OrderPaid(message.order)


class Stock:
    """Products."""

    def __init__(self, mailbox: Mailbox) -> None:
        mailbox.receive(OrderPlaced, lambda rows, message: send(rows, take(rows, message)))
        mailbox.receive(PaymentRefused, lambda rows, message: send(rows, take_back(rows, message)))


class Accounts:
    """Money of the customers."""

    def __init__(self, mailbox: Mailbox) -> None:
        mailbox.receive(ProductsTaken, lambda rows, message: send(rows, pay(rows, message)))


class Book:
    """Stores orders and notifies the customers who are waiting for their outcomes."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.mailbox = mailbox
        self._waiting: weakref.WeakValueDictionary[str, asyncio.Event] = weakref.WeakValueDictionary()
        mailbox.receive(OrderPaid, self.confirm, self.notify)
        mailbox.receive(OrderRefused, self.remove, self.notify)

    def write(self, rows: Tables, order: Order) -> bool:
        """Write a new order in a local transaction. Return False if it already exists.

        Raises Aborted if its number belongs to a different order.
        """
        for known in rows.rows("SELECT owner, sku, quantity FROM orders WHERE number = ?", order.number):
            if known != (order.user, order.sku, order.quantity):
                raise Aborted(order.number, f"this is the number of another order: {known}")
            return False
        if rows.rows("SELECT number FROM order_outcomes WHERE number = ?", order.number):
            return False
        tables.write_order(rows, order.number, order.user, order.sku, order.quantity, 0)
        return True

    async def bought(self, order: Order) -> str:
        """Wait for the outcome of an order. Return its number, or raise the same errors as `Shop.place_order`."""
        try:
            async with asyncio.timeout(PATIENCE_S):
                failure, cents = await self._decided(order.number)
        except TimeoutError:
            raise OutcomeUnknown(order.number) from None
        if failure == SoldOut.__name__:
            raise SoldOut(order.sku, order.quantity)
        if failure == NotEnoughMoney.__name__:
            raise NotEnoughMoney(order.user, cents)
        if failure:
            raise Aborted(order.number, failure)
        return order.number

    def close(self, rows: Tables, number: str) -> None:
        """Abort an order unless it has been placed."""
        if not rows.rows("SELECT number FROM orders WHERE number = ?", number):
            rows.add("order_outcomes", number=number, failure="it was aborted before it arrived", cents=0)

    async def outcome(self, number: str) -> Outcome:
        """Wait for the outcome of an order. If it has not been placed yet, it is aborted."""
        await self.mailbox.transact(lambda rows: self.close(rows, number))
        failure, _ = await self._decided(number)
        return "aborted" if failure else "committed"

    async def _decided(self, number: str) -> tuple[str, int]:
        query = "SELECT failure, cents FROM order_outcomes WHERE number = ?"
        decided = self._waiting.setdefault(number, asyncio.Event())
        while True:
            rows = await self.mailbox.transact(lambda rows: rows.rows(query, number))
            if rows:
                return rows[0][0], rows[0][1]
            await decided.wait()

    def confirm(self, rows: Tables, message: OrderPaid) -> None:
        """Confirm a paid order."""
        order = message.order
        rows.run("UPDATE orders SET cents = ? WHERE number = ?", order.cents, order.number)
        tables.confirm_order(rows, order.number)
        rows.add("order_outcomes", number=order.number, failure="", cents=order.cents)

    def remove(self, rows: Tables, message: OrderRefused) -> None:
        """Remove a rejected order."""
        order = message.order
        tables.remove_order(rows, order.number)
        rows.add("order_outcomes", number=order.number, failure=message.failure, cents=order.cents)

    def notify(self, message: OrderPaid | OrderRefused) -> None:
        """Make the waiting customer poll the outcome."""
        decided = self._waiting.get(message.order.number)
        if decided is not None:
            decided.set()


@rpcfw.service("messages.Orders")
class Orders(Shop):
    """The order service. It sends orders to the other services through an outbox."""

    def __init__(self, book: Book) -> None:
        self._book = book

    @rpcfw.method(raises=FAILURES)
    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """See `Shop`."""
        order = Order(wanted_gid("messages"), user, sku, quantity)

        def place(rows: Tables) -> None:
            if self._book.write(rows, order):
                send(rows, OrderPlaced(order))

        await self._book.mailbox.transact(place)
        return await self._book.bought(order)

    @rpcfw.idempotent
    async def outcome(self, number: Key) -> Outcome:
        """Wait for the outcome of an order. If it has not been placed yet, it is aborted."""
        return await self._book.outcome(number)
