"""Client stubs and server skeletons of `bakery.contract`; edit the interface, not this file.

Made by `rpcfw gen tests/released/r2027_01_7/programs/bakery/contract.py -o tests/released/r2027_01_7/programs/bakery/stubs`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator
from decimal import Decimal
from typing import TypeGuard

import rpcfw

from ..contract import Bread, Card, Cash, Counter, Grain, Order, SoldOut

_COUNTER = rpcfw.spec_of(Counter)
_COUNTER_PRICE = _COUNTER.methods["price"]
_COUNTER_ORDER = _COUNTER.methods["order"]
_COUNTER_GREET = _COUNTER.methods["greet"]
_COUNTER_BAKE = _COUNTER.methods["bake"]
_COUNTER_DELIVER = _COUNTER.methods["deliver"]
_COUNTER_SLICE = _COUNTER.methods["slice"]


class CounterStub(rpcfw.Stub):
    """Sells bread."""

    service = _COUNTER

    async def price(self, name: str, grain: Grain = Grain.RYE) -> Decimal:
        """What one costs."""
        return await self._call(_COUNTER_PRICE, (name, grain))

    async def order(self, order: Order, pay: Card | Cash | None = None) -> Order:
        """Buy bread."""
        return await self._call(_COUNTER_ORDER, (order, pay))

    async def greet(self, name: str) -> None:
        await self._call(_COUNTER_GREET, (name,))

    def bake(self, count: int) -> AsyncIterator[Bread]:
        """Breads as they come out of the oven."""
        return self._stream(_COUNTER_BAKE, (count,))

    async def deliver(self, sacks: AsyncIterator[bytes]) -> int:
        return await self._call(_COUNTER_DELIVER, (sacks,))

    def slice(self, breads: AsyncIterator[Bread], slices: int = 12) -> AsyncIterator[Bread]:
        return self._stream(_COUNTER_SLICE, (breads, slices))


class CounterBlockingStub(rpcfw.BlockingStub):
    """Sells bread."""

    service = _COUNTER

    def price(self, name: str, grain: Grain = Grain.RYE) -> Decimal:
        """What one costs."""
        return self._call(_COUNTER_PRICE, (name, grain))

    def order(self, order: Order, pay: Card | Cash | None = None) -> Order:
        """Buy bread."""
        return self._call(_COUNTER_ORDER, (order, pay))

    def greet(self, name: str) -> None:
        self._call(_COUNTER_GREET, (name,))

    def bake(self, count: int) -> Iterator[Bread]:
        """Breads as they come out of the oven."""
        return self._stream(_COUNTER_BAKE, (count,))

    def deliver(self, sacks: Iterable[bytes]) -> int:
        return self._call(_COUNTER_DELIVER, (sacks,))

    def slice(self, breads: Iterable[Bread], slices: int = 12) -> Iterator[Bread]:
        return self._stream(_COUNTER_SLICE, (breads, slices))


class CounterSkeleton(rpcfw.Skeleton):
    """Sells bread."""

    service = _COUNTER

    @abstractmethod
    async def price(self, name: str, grain: Grain = Grain.RYE) -> Decimal:
        """What one costs."""

    @abstractmethod
    async def order(self, order: Order, pay: Card | Cash | None = None) -> Order:
        """Buy bread."""

    @abstractmethod
    async def greet(self, name: str) -> None: ...

    @abstractmethod
    def bake(self, count: int) -> AsyncIterator[Bread]:
        """Breads as they come out of the oven.

        Implement as `async def` with `yield`.
        """

    @abstractmethod
    async def deliver(self, sacks: AsyncIterator[bytes]) -> int: ...

    @abstractmethod
    def slice(self, breads: AsyncIterator[Bread], slices: int = 12) -> AsyncIterator[Bread]:
        """Implement as `async def` with `yield`."""


def is_sold_out(error: object) -> TypeGuard[SoldOut]:
    """Return whether an error is an instance of `SoldOut`."""
    return isinstance(error, SoldOut)
