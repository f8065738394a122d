"""Check that the shop's three databases are consistent after all transactions have finished."""

from collections.abc import Callable
from typing import Any

Read = Callable[[str, str], list[tuple[Any, ...]]]
"""A function that runs a query on a server's database: ``read("stock", "SELECT ...")``."""

UNFINISHED = "rpcfw_transactions WHERE delete_at IS NULL"
LEFT = {"undo_records": "gid", "redo_records": "gid", "outbox": "id", "rpcfw_outbox": "id", UNFINISHED: "id"}
"""Rows that must not exist when no transaction is in progress, and their key columns."""


def audit(read: Read, pieces: int, cents: int) -> list[str]:
    """Return a description of each inconsistency, or an empty list if there are none."""
    orders = read("orders", "SELECT number, owner, sku, quantity, cents, is_confirmed FROM orders")
    wrong = [
        f"order {number} is neither confirmed nor removed"
        for number, *_, is_confirmed in orders
        if not is_confirmed
    ]
    for sku, available, frozen in read("stock", "SELECT sku, available, frozen FROM stock"):
        sold = sum(quantity for _, _, ordered, quantity, *_ in orders if ordered == sku)
        if (available + sold, frozen) != (pieces, 0):
            wrong.append(f"{sku}: {available} available, {frozen} frozen and {sold} sold of {pieces}")
    for owner, available, frozen in read("accounts", "SELECT owner, available, frozen FROM accounts"):
        paid = sum(price for _, buyer, _, _, price, _ in orders if buyer == owner)
        if (available + paid, frozen) != (cents, 0):
            wrong.append(f"{owner}: {available} available, {frozen} frozen and {paid} paid of {cents}")
    for name in ("orders", "stock", "accounts"):
        for table, key in LEFT.items():
            left = [one for (one,) in read(name, f"SELECT {key} FROM {table}")]
            wrong += [f"{name} has {one} left in {table}" for one in left]
    return wrong
