"""The interfaces of the shop's services, and their messages.

Prices are whole cents. Values outside their bounds are refused before a method runs. All methods are idempotent, so
that clients call again by themselves when a reply is lost.
"""

from __future__ import annotations

import dataclasses
from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from rpcfw.auth import public, requires

Cents = Annotated[int, Field(ge=0, le=10**12)]
Quantity = Annotated[int, Field(ge=0, le=100)]
Limit = Annotated[int, Field(ge=1, le=100)]
ShortText = Annotated[str, Field(max_length=200)]


@dataclasses.dataclass(frozen=True, slots=True)
class Product:
    """Something to buy. The `sku` is its identity."""

    sku: str
    name: str
    price_cents: Cents


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    """A product in an order, at the price that it had when it was put there."""

    product: Product
    quantity: Quantity


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """What somebody buys. It does not change any more."""

    order_id: str
    lines: list[Line]
    total_cents: Cents


@dataclasses.dataclass(frozen=True, slots=True)
class Receipt:
    """An order that is paid."""

    order_id: str
    total_cents: Cents


class UnknownProduct(rpcfw.ServiceError):
    """There is no such product."""

    sku: str


class NothingToOrder(rpcfw.ServiceError):
    """The cart is empty, and no order waits to be paid."""


class UnknownOrder(rpcfw.ServiceError):
    """The customer has placed no such order."""

    order_id: str


class CardDeclined(rpcfw.ServiceError):
    """The bank refuses the card; another one may do."""

    reason: str


@rpcfw.service("shop.Catalog", version="1.0")
class Catalog(Protocol):
    """What there is to buy."""

    @public
    @rpcfw.idempotent
    async def search(self, text: ShortText, limit: Limit = 20) -> list[Product]:
        """Products whose names have all words of the text, the cheapest first."""
        ...

    @public
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def product(self, sku: str) -> Product:
        """One product."""
        ...

    @requires("staff")
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def set_price(self, sku: str, price_cents: Cents) -> Product:
        """Change what a product costs from now on."""
        ...


@rpcfw.service("shop.Cart", version="1.0")
@requires("customer")
class Cart(Protocol):
    """The cart of the customer who calls, and the orders that come of it."""

    @rpcfw.idempotent
    async def contents(self) -> list[Line]:
        """What is in the cart."""
        ...

    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def put(self, sku: str, quantity: Quantity = 1) -> list[Line]:
        """Have this many of a product in the cart, none with 0; gives what is in it then."""
        ...

    @rpcfw.method(idempotent=True, raises=[NothingToOrder])
    async def place_order(self) -> Order:
        """Make an order of the cart, which is empty then. With an empty cart, the last order that is not paid."""
        ...

    @rpcfw.method(idempotent=True, raises=[UnknownOrder, CardDeclined])
    async def pay(self, order_id: str, card: ShortText) -> Receipt:
        """Pay an order, once however often this is called."""
        ...


@rpcfw.service("shop.Payment", version="1.0")
@requires("customer")
class Payment(Protocol):
    """Takes money."""

    @rpcfw.method(idempotent=True, raises=[CardDeclined])
    async def charge(self, order_id: str, total_cents: Cents, card: ShortText) -> Receipt:
        """Take the money for an order, once: the order's id is the idempotency key."""
        ...
