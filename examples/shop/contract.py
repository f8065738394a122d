"""The interfaces and messages of the shop's services.

Prices are in cents. Out-of-range values are rejected before a method runs. All methods are idempotent, so clients retry
automatically if a reply is lost.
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
    """A product, identified by its `sku`."""

    sku: str
    name: str
    price_cents: Cents


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    """A product and its quantity, at the price it had when it was added to the cart."""

    product: Product
    quantity: Quantity


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """A placed order. Orders are immutable."""

    order_id: str
    lines: list[Line]
    total_cents: Cents


@dataclasses.dataclass(frozen=True, slots=True)
class Receipt:
    """The receipt for a paid order."""

    order_id: str
    total_cents: Cents


class UnknownProduct(rpcfw.ServiceError):
    """There is no such product."""

    sku: str


class NothingToOrder(rpcfw.ServiceError):
    """The cart is empty and there is no unpaid order."""


class UnknownOrder(rpcfw.ServiceError):
    """The customer has placed no such order."""

    order_id: str


class CardDeclined(rpcfw.ServiceError):
    """The bank declined the card."""

    reason: str


@rpcfw.service("shop.Catalog", version="1.0")
class Catalog(Protocol):
    """The product catalog."""

    @public
    @rpcfw.idempotent
    async def search(self, text: ShortText, limit: Limit = 20) -> list[Product]:
        """Return the products whose names contain every word of `text`, cheapest first."""
        ...

    @public
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def product(self, sku: str) -> Product:
        """Return the product with the given SKU."""
        ...

    @requires("staff")
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def set_price(self, sku: str, price_cents: Cents) -> Product:
        """Change the price of a product."""
        ...


@rpcfw.service("shop.Cart", version="1.0")
@requires("customer")
class Cart(Protocol):
    """The authenticated customer's cart and orders."""

    @rpcfw.idempotent
    async def contents(self) -> list[Line]:
        """Return the contents of the cart."""
        ...

    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def put(self, sku: str, quantity: Quantity = 1) -> list[Line]:
        """Set the quantity of a product and return the updated cart. A quantity of 0 removes the product."""
        ...

    @rpcfw.method(idempotent=True, raises=[NothingToOrder])
    async def place_order(self) -> Order:
        """Create an order from the cart and empty the cart. If it is already empty, return the last unpaid order."""
        ...

    @rpcfw.method(idempotent=True, raises=[UnknownOrder, CardDeclined])
    async def pay(self, order_id: str, card: ShortText) -> Receipt:
        """Pay for an order. Repeated calls charge the customer only once."""
        ...


@rpcfw.service("shop.Payment", version="1.0")
@requires("customer")
class Payment(Protocol):
    """Takes money."""

    @rpcfw.method(idempotent=True, raises=[CardDeclined])
    async def charge(self, order_id: str, total_cents: Cents, card: ShortText) -> Receipt:
        """Take the money for an order, once: the order's id is the idempotency key."""
        ...
