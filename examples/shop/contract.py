"""The interfaces and messages of the shop's services.

Prices are in cents. Out-of-range values are rejected before a method runs. All methods are idempotent, so clients retry
automatically if a reply is lost. The catalog and the cart also have REST routes, and tools for AI agents. Only the
cart calls the payment service.
"""

import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from rpcfw import Code, http, mcp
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


class UnknownProduct(rpcfw.ServiceError, code=Code.NOT_FOUND):
    """There is no such product."""

    sku: str


class NothingToOrder(rpcfw.ServiceError, code=Code.FAILED_PRECONDITION, http_status=409):
    """The cart is empty and there is no unpaid order."""


class UnknownOrder(rpcfw.ServiceError, code=Code.NOT_FOUND):
    """The customer has placed no such order."""

    order_id: str


class CardDeclined(rpcfw.ServiceError, code=Code.FAILED_PRECONDITION, http_status=402):
    """The bank declined the card."""

    reason: str


@rpcfw.service("shop.Catalog", version="1.0")
@requires()
class Catalog(Protocol):
    """The product catalog."""

    @mcp.tool
    @http.get("/products")
    @public
    @rpcfw.idempotent
    async def search(self, text: ShortText, limit: Limit = 20) -> list[Product]:
        """Return the products whose names contain every word of `text`, cheapest first."""
        ...

    @mcp.tool
    @http.get("/products/{sku}")
    @public
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def product(self, sku: str) -> Product:
        """Return the product with the given SKU."""
        ...

    @mcp.tool
    @http.put("/products/{sku}/price", body="*")
    @requires("staff")
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def set_price(self, sku: str, price_cents: Cents) -> Product:
        """Change the price of a product."""
        ...

    @mcp.tool
    @http.get("/products/{sku}/prices")
    @requires("customer")
    @rpcfw.method(idempotent=True, raises=[UnknownProduct], subscription=True)
    def watch_price(self, sku: str, limit: Limit = 100) -> AsyncIterator[Cents]:
        """Stream the current price of a product, and then each new price, up to `limit` prices in total."""
        ...

    @http.put("/products")
    @requires("staff")
    @rpcfw.idempotent
    async def upload(self, products: AsyncIterator[Product]) -> int:
        """Add or replace products, and return their number. Each is available as soon as it is received."""
        ...


@rpcfw.service("shop.Cart", version="1.0")
@requires("customer")
class Cart(Protocol):
    """The authenticated customer's cart and orders."""

    @mcp.tool(name="show_cart")
    @http.get("/cart")
    @rpcfw.idempotent
    async def contents(self) -> list[Line]:
        """Return the contents of the cart."""
        ...

    @mcp.tool(name="set_quantity")
    @http.put("/cart/{sku}", body="*")
    @rpcfw.method(idempotent=True, raises=[UnknownProduct])
    async def put(self, sku: str, quantity: Quantity = 1) -> list[Line]:
        """Set the quantity of a product and return the updated cart. A quantity of 0 removes the product."""
        ...

    @mcp.tool
    @http.post("/orders", status=201)
    @rpcfw.method(idempotent=True, raises=[NothingToOrder])
    async def place_order(self) -> Order:
        """Create an order from the cart and empty the cart. If it is already empty, return the last unpaid order."""
        ...

    @http.post("/orders/{order_id}/payment", body="*")
    @rpcfw.method(idempotent=True, raises=[UnknownOrder, CardDeclined])
    async def pay(self, order_id: str, card: ShortText) -> Receipt:
        """Pay for an order. Repeated calls charge the customer only once."""
        ...


@rpcfw.service("shop.Payment", version="1.0")
@requires("customer")
class Payment(Protocol):
    """Charges customers for their orders."""

    @rpcfw.method(idempotent=True, raises=[CardDeclined])
    async def charge(self, order_id: str, total_cents: Cents, card: ShortText) -> Receipt:
        """Charge for an order. Repeated calls with the same order ID charge only once."""
        ...
