"""Carts and orders in SQLite. An order never changes after it is placed."""

import uuid
from pathlib import Path

import msgspec

from examples.shop.contract import Line, NothingToOrder, Order, Product, UnknownOrder
from examples.shop.database import opened

SCHEMA = """
CREATE TABLE IF NOT EXISTS carts (
    customer TEXT, sku TEXT, name TEXT, price_cents INTEGER, quantity INTEGER, PRIMARY KEY (customer, sku)
);
CREATE TABLE IF NOT EXISTS orders (
    number INTEGER PRIMARY KEY, order_id TEXT UNIQUE, customer TEXT, content TEXT, paid INTEGER DEFAULT 0
);
"""


class Orders:
    """Storage for the customers' carts and orders."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with opened(path) as database:
            database.executescript(SCHEMA)

    def cart(self, customer: str) -> list[Line]:
        """Return the contents of a customer's cart."""
        with opened(self._path) as database:
            rows = database.execute(
                "SELECT sku, name, price_cents, quantity FROM carts WHERE customer = ? ORDER BY sku",
                [customer],
            )
            return [Line(Product(*product), quantity) for *product, quantity in rows]

    def put(self, customer: str, product: Product, quantity: int) -> None:
        """Set the quantity of a product in a customer's cart."""
        with opened(self._path) as database:
            database.execute("DELETE FROM carts WHERE customer = ? AND sku = ?", [customer, product.sku])
            if quantity:
                row = [customer, product.sku, product.name, product.price_cents, quantity]
                database.execute("INSERT INTO carts VALUES (?, ?, ?, ?, ?)", row)

    def place(self, customer: str) -> Order:
        """Create an order from the cart. If the cart is empty, return the last unpaid order."""
        with opened(self._path) as database:
            rows = database.execute(
                "DELETE FROM carts WHERE customer = ? RETURNING sku, name, price_cents, quantity", [customer]
            )
            lines = [Line(Product(*product), quantity) for *product, quantity in sorted(rows)]
            if lines:
                total_cents = sum(line.product.price_cents * line.quantity for line in lines)
                order = Order(str(uuid.uuid4()), lines, total_cents)
                database.execute(
                    "INSERT INTO orders (order_id, customer, content) VALUES (?, ?, ?)",
                    [order.order_id, customer, msgspec.json.encode(order)],
                )
                return order
            unpaid = database.execute(
                "SELECT content FROM orders WHERE customer = ? AND NOT paid ORDER BY number DESC", [customer]
            )
            for (content,) in unpaid:
                return msgspec.json.decode(content, type=Order)
        raise NothingToOrder

    def order(self, customer: str, order_id: str) -> Order:
        """Return one of the customer's orders. Raises UnknownOrder for another customer's order."""
        with opened(self._path) as database:
            found = database.execute(
                "SELECT content FROM orders WHERE customer = ? AND order_id = ?", [customer, order_id]
            )
            for (content,) in found:
                return msgspec.json.decode(content, type=Order)
        raise UnknownOrder(order_id)

    def mark_paid(self, order_id: str) -> None:
        """Mark an order as paid."""
        with opened(self._path) as database:
            database.execute("UPDATE orders SET paid = 1 WHERE order_id = ?", [order_id])
