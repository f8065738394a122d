"""The data that all frameworks send: plain fields, from which each builds its own objects."""

from typing import Any

from benchmarks.subject import LARGE_BYTES

KEPT = 1000
"""Number of orders and ticks that a server keeps in memory. Streams repeat them."""
ORDER_NUMBER = 7
"""The order that calls ask for."""
BLOB = bytes(LARGE_BYTES)
"""Downloads are parts of this."""


def order_fields(number: int) -> dict[str, Any]:
    """An order of five items, as benchmarks/orders.py has it."""
    items = [{"sku": f"sku-{line}", "qty": line, "price": 1.25 * line} for line in range(5)]
    return {"id": number, "user": "ada", "items": items, "note": "n" * 64}


def tick_fields(number: int) -> dict[str, Any]:
    """A small item of a stream: two ints, a float, a short text."""
    return {"number": number, "size": 100 + number, "price": 0.25 * number, "symbol": "ACME"}


def check_order(order: object, kind: type, number: int) -> None:
    """Raise RuntimeError unless an object is of this type and has every field of this order."""
    if not isinstance(order, kind):
        raise RuntimeError(f"an order came as {type(order)}, not {kind}")
    wanted = order_fields(number)
    found = {name: _field(order, name) for name in wanted}
    found["items"] = [
        {name: _field(item, name) for name in ("sku", "qty", "price")} for item in found["items"]
    ]
    if found != wanted:
        raise RuntimeError(f"an order came as {found}, not {wanted}")


def check_tick(tick: object, number: int) -> None:
    """Raise RuntimeError unless every field has the value that was sent."""
    wanted = tick_fields(number)
    found = {name: _field(tick, name) for name in wanted}
    if found != wanted:
        raise RuntimeError(f"a tick came as {found}, not {wanted}")


def _field(record: Any, name: str) -> Any:
    return record[name] if isinstance(record, dict) else getattr(record, name)
