"""The cart service. It gets prices from the catalog and charges orders through the payment service."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import rpcfw
from examples.shop.contract import Cart, Catalog, Line, Order, Payment, Receipt
from examples.shop.deployment import ServiceSettings, connect, serve
from examples.shop.orders import Orders


class CartService(Cart):
    """Keeps carts and orders, and calls the two other services on behalf of the customer."""

    def __init__(self, orders: Orders, catalog: Catalog, payment: Payment) -> None:
        self._orders = orders
        self._catalog = catalog
        self._payment = payment

    @rpcfw.in_thread
    def contents(self) -> list[Line]:
        return self._orders.cart(customer())

    async def put(self, sku: str, quantity: int = 1) -> list[Line]:
        product = await self._catalog.product(sku)
        await asyncio.to_thread(self._orders.put, customer(), product, quantity)
        return await self.contents()

    @rpcfw.in_thread
    def place_order(self) -> Order:
        return self._orders.place(customer())

    async def pay(self, order_id: str, card: str) -> Receipt:
        order = await asyncio.to_thread(self._orders.order, customer(), order_id)
        receipt = await self._payment.charge(order_id, order.total_cents, card)
        await asyncio.to_thread(self._orders.mark_paid, order_id)
        return receipt


def customer() -> str:
    """Return the name of the authenticated customer."""
    return rpcfw.current_call().principal.name


@contextlib.asynccontextmanager
async def create() -> AsyncIterator[rpcfw.Server]:
    """Create the server for ``rpcfw run examples.shop.cart:create``, and close its client afterward."""
    settings = ServiceSettings.from_environment()
    async with connect(settings) as client:
        orders = Orders(settings.folder / "cart.db")
        yield serve("cart", CartService(orders, client.stub(Catalog), client.stub(Payment)), settings)
