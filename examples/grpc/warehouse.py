"""An ordinary rpcfw service. `rpcfw run --grpc` serves it to gRPC clients."""

import dataclasses
from collections.abc import AsyncIterator

import rpcfw


@dataclasses.dataclass
class Product:
    """A product and the number of units in stock."""

    sku: str
    stock: int


@dataclasses.dataclass
class Delivery:
    """Units of a product that have arrived."""

    sku: str
    amount: int


class UnknownProduct(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    """The warehouse does not have this product."""

    sku: str


@rpcfw.service("shop.Warehouse")
class Warehouse:
    """Tracks the stock of each product."""

    def __init__(self) -> None:
        self._stock = {"coffee": 12, "tea": 3}

    @rpcfw.method(raises=[UnknownProduct])
    async def get_product(self, sku: str) -> Product:
        """Return one product."""
        if sku not in self._stock:
            raise UnknownProduct(sku)
        return Product(sku, self._stock[sku])

    async def list_products(self) -> AsyncIterator[Product]:
        """Stream all products."""
        for sku, stock in sorted(self._stock.items()):
            yield Product(sku, stock)

    async def restock(self, deliveries: AsyncIterator[Delivery]) -> AsyncIterator[Product]:
        """Add each delivery to the stock, and respond with the updated product."""
        async for delivery in deliveries:
            self._stock[delivery.sku] = self._stock.get(delivery.sku, 0) + delivery.amount
            yield Product(delivery.sku, self._stock[delivery.sku])
