"""The plain call with code that runs in the server's thread pool, as subjects for `benchmarks.cpu_time`."""

from typing import Any

import rpcfw
from benchmarks.orders import Order, OrderBook
from benchmarks.ours.orders import Variant
from benchmarks.subject import Subject

_ORDERS = OrderBook()._orders


def get_orders() -> dict[int, Order]:
    """Return the orders by number."""
    return _ORDERS


@rpcfw.service("bench.Orders")
class SyncHandler:
    """The method runs in a thread."""

    @rpcfw.idempotent
    def get_order(self, order_id: int) -> Order:
        return _ORDERS[order_id]


@rpcfw.service("bench.Orders")
class SyncDependency:
    """The provider runs in a thread, and the method on the event loop."""

    @rpcfw.idempotent
    async def get_order(self, order_id: int, orders: dict[int, Order] = rpcfw.Depends(get_orders)) -> Order:
        return orders[order_id]


def _subject(name: str, service: type[Any]) -> Subject:
    subject: Subject = type("Subject", (Variant,), {"name": name, "orders": service})()
    return subject


SUBJECTS: dict[str, Subject] = {
    "plain": _subject("rpcfw, async handler", OrderBook),
    "handler": _subject("rpcfw, sync handler", SyncHandler),
    "dependency": _subject("rpcfw, sync dependency", SyncDependency),
}
