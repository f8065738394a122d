"""Calls to a service that this program has no interface of."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator

import rpcfw
from rpcfw.generic import (
    GenericError,
    GenericStub,
    generic_stub,
    schema_from,
    service_from_schema,
    services_of,
)


@dataclasses.dataclass
class Order:
    sku: str
    amount: int = 1


class OutOfStock(rpcfw.ServiceError):
    sku: str


@rpcfw.service("shop.Orders")
class Shop:
    """Takes orders."""

    @rpcfw.method(raises=[OutOfStock])
    async def place(self, order: Order) -> Order:
        if order.sku == "moon":
            raise OutOfStock(order.sku)
        return order

    async def count(self, upto: int = 3) -> AsyncIterator[int]:
        for number in range(upto):
            yield number


async def main() -> None:
    async with rpcfw.serve(Shop()) as server, rpcfw.connect(server.endpoint) as client:
        told = {service.name: service for service in await services_of(client)}
        assert (told["shop.Orders"].version, told["shop.Orders"].doc) == ("1.0", "Takes orders.")

        orders = await generic_stub(client, "shop.Orders")
        assert await orders.call("place", order={"sku": "tea", "amount": 1}) == {"sku": "tea", "amount": 1}
        assert [number async for number in orders.stream("count")] == [0, 1, 2]
        assert [number async for number in orders.stream("count", upto=1)] == [0]
        hurried = orders.with_options(timeout_s=5.0, metadata={}, reply_metadata=None, route=None)
        try:
            await hurried.call("place", order={"sku": "moon"})
        except GenericError as error:
            assert isinstance(error, rpcfw.ServiceError)
            assert (type(error).__name__, error.sku) == ("OutOfStock", "moon")
        else:
            raise AssertionError("the moon was sold")

        spec = service_from_schema(await schema_from(client, "shop.Orders"))
        assert isinstance(spec, rpcfw.ServiceSpec)
        again = GenericStub(client, spec)
        assert again.spec is spec
        assert again.method("place").path == "shop.Orders/place"
        assert await again.call("place", order={"sku": "tea", "amount": 2}) == {"sku": "tea", "amount": 2}


if __name__ == "__main__":
    asyncio.run(main())
