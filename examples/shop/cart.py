"""The cart service. It gets prices from the catalog and charges orders through the payment service."""

import asyncio
from pathlib import Path

import rpcfw
from examples.shop.contract import Cart, Catalog, Line, Order, Payment, Receipt
from examples.shop.orders import Orders
from examples.shop.tokens import authentication


class CartService(Cart):
    """Keeps carts and orders, and calls the two other services on behalf of the customer."""

    def __init__(self, catalog: Catalog, payment: Payment, path: Path = Path("cart.db")) -> None:
        self._catalog = catalog
        self._payment = payment
        self._orders = Orders(path)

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


def create(catalog: Catalog, payment: Payment) -> rpcfw.Server:
    """Add authentication to the service. `rpcfw run` passes the stubs."""
    return rpcfw.serve(CartService(catalog, payment), middleware=[authentication()])
