"""The interfaces of the system. No method is idempotent, so a client cannot hide a lost call by retrying it."""

import dataclasses
from typing import Protocol

import rpcfw


@dataclasses.dataclass
class Price:
    cents: int
    request_id: str
    """The metadata that reached the catalog."""


@rpcfw.service
class Catalog(Protocol):
    def price(self, sku: str) -> Price: ...


@rpcfw.service
class Pricing(Protocol):
    async def quote(self, sku: str, quantity: int) -> Price: ...


@rpcfw.service
class Checkout(Protocol):
    async def order(self, sku: str, quantity: int) -> Price: ...
