"""The interface of the bakery, with something of each kind."""

import dataclasses
import datetime
import decimal
import enum
from collections.abc import AsyncIterator
from typing import Protocol

import msgspec

import rpcfw


class Grain(enum.Enum):
    RYE = "rye"
    WHEAT = "wheat"


class Card(msgspec.Struct, tag=True):
    number: str


class Cash(msgspec.Struct, tag=True):
    amount: decimal.Decimal


@dataclasses.dataclass
class Bread:
    """Something to sell."""

    name: str
    grain: Grain = Grain.RYE
    slices: int | None = None


@dataclasses.dataclass
class Order:
    breads: list[Bread]
    ready_at: datetime.datetime
    notes: dict[str, str] = dataclasses.field(default_factory=dict)


class SoldOut(rpcfw.ServiceError):
    name: str
    left: int = 0


@rpcfw.service("bakery.Counter", version="1.0")
class Counter(Protocol):
    """Sells bread."""

    @rpcfw.idempotent
    async def price(self, name: str, grain: Grain = Grain.RYE) -> decimal.Decimal:
        """What one costs."""
        ...

    @rpcfw.method(timeout_s=5.0, raises=[SoldOut])
    async def order(self, order: Order, pay: Card | Cash | None = None) -> Order:
        """Buy bread."""
        ...

    @rpcfw.method(oneway=True)
    async def greet(self, name: str) -> None: ...

    def bake(self, count: int) -> AsyncIterator[Bread]:
        """Breads as they come out of the oven."""
        ...

    async def deliver(self, sacks: AsyncIterator[bytes]) -> int: ...

    def slice(self, breads: AsyncIterator[Bread], slices: int = 12) -> AsyncIterator[Bread]: ...
