"""The shop's tables and the operations on them that all schemes share.

Amounts are either available or frozen, and neither can be negative. Each service has its own database.
"""

from examples.transactions import fence, guard, redo, undo
from examples.transactions.database import Tables
from examples.transactions.shop.contract import NotEnoughMoney, SoldOut

_SCHEMES = guard.TABLE, fence.TABLE, redo.TABLE, undo.TABLE
STOCK = (
    *_SCHEMES,
    """CREATE TABLE IF NOT EXISTS stock (
        sku VARCHAR(100) PRIMARY KEY, available INTEGER NOT NULL, frozen INTEGER NOT NULL, price_cents INTEGER NOT NULL
    )""",
)
ACCOUNTS = (
    *_SCHEMES,
    """CREATE TABLE IF NOT EXISTS accounts (
        owner VARCHAR(100) PRIMARY KEY, available BIGINT NOT NULL, frozen BIGINT NOT NULL
    )""",
)
ORDERS = (
    *_SCHEMES,
    """CREATE TABLE IF NOT EXISTS orders (
        number VARCHAR(100) PRIMARY KEY, owner VARCHAR(100) NOT NULL, sku VARCHAR(100) NOT NULL,
        quantity INTEGER NOT NULL, cents BIGINT NOT NULL, is_confirmed INTEGER NOT NULL
    )""",
)

PRICES = {"tea": 300, "coffee": 500}
"""The price of each product in cents."""
USERS = ("ada", "ben", "carla")
"""The customers who have an account."""


def fill_stock(tables: Tables, pieces: int) -> None:
    """Add each missing product with a stock of `pieces`."""
    for sku, price_cents in PRICES.items():
        tables.add("stock", sku=sku, available=pieces, frozen=0, price_cents=price_cents)


def fill_accounts(tables: Tables, cents: int) -> None:
    """Add an account with this amount for each customer without one."""
    for owner in USERS:
        tables.add("accounts", owner=owner, available=cents, frozen=0)


def change_stock(tables: Tables, sku: str, available: int = 0, frozen: int = 0) -> int:
    """Adjust a product's amounts and return its price in cents. Raises SoldOut if an amount would be negative."""
    changed = tables.run(
        "UPDATE stock SET available = available + ?, frozen = frozen + ? "
        "WHERE sku = ? AND available + ? >= 0 AND frozen + ? >= 0",
        *(available, frozen, sku, available, frozen),
    )
    if not changed:
        raise SoldOut(sku, abs(available or frozen))
    [(price_cents,)] = tables.rows("SELECT price_cents FROM stock WHERE sku = ?", sku)
    return int(price_cents)


def change_account(tables: Tables, owner: str, available: int = 0, frozen: int = 0) -> None:
    """Adjust an account's amounts, in cents. Raises NotEnoughMoney if an amount would be negative."""
    changed = tables.run(
        "UPDATE accounts SET available = available + ?, frozen = frozen + ? "
        "WHERE owner = ? AND available + ? >= 0 AND frozen + ? >= 0",
        *(available, frozen, owner, available, frozen),
    )
    if not changed:
        raise NotEnoughMoney(owner, abs(available or frozen))


def write_order(tables: Tables, number: str, owner: str, sku: str, quantity: int, cents: int) -> None:
    """Write an order that is yet to be confirmed."""
    tables.add("orders", number=number, owner=owner, sku=sku, quantity=quantity, cents=cents, is_confirmed=0)


def write_paid_order(tables: Tables, number: str, owner: str, sku: str, quantity: int, cents: int) -> None:
    """Write a confirmed order."""
    write_order(tables, number, owner, sku, quantity, cents)
    confirm_order(tables, number)


def confirm_order(tables: Tables, number: str) -> None:
    """Confirm an order."""
    tables.run("UPDATE orders SET is_confirmed = 1 WHERE number = ?", number)


def remove_order(tables: Tables, number: str) -> None:
    """Delete an order."""
    tables.run("DELETE FROM orders WHERE number = ?", number)
