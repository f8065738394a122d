"""The messages of the JSON calls as msgspec Structs, the fastest type of Django-Bolt and BlackSheep."""

import msgspec

from benchmarks.peers.contents import KEPT, order_fields


class Item(msgspec.Struct):
    """A line of an order."""

    sku: str
    qty: int
    price: float


class Order(msgspec.Struct):
    """An order."""

    id: int
    user: str
    items: list[Item]
    note: str


class Query(msgspec.Struct):
    """The body of the POST request."""

    number: int


ORDERS = [msgspec.convert(order_fields(number), Order) for number in range(KEPT)]
