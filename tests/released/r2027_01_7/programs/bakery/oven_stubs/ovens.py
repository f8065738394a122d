"""Client stubs and server skeletons of `bakery.ovens`; edit the interface, not this file.

Made by `rpcfw gen tests/released/r2027_01_7/programs/bakery/ovens.py -o tests/released/r2027_01_7/programs/bakery/oven_stubs`.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

import rpcfw

from ..ovens import Kitchen, Oven

_OVEN = rpcfw.spec_of(Oven)
_OVEN_TEMPERATURE = _OVEN.methods["temperature"]
_KITCHEN = rpcfw.spec_of(Kitchen)
_KITCHEN_IS_OPEN = _KITCHEN.methods["is_open"]
_KITCHEN_RESERVE = _KITCHEN.methods["reserve"]


class OvenStub(rpcfw.Stub):
    """Asynchronous client for the bakery.Oven service."""

    service = _OVEN

    async def temperature(self) -> int:
        return await self._call(_OVEN_TEMPERATURE, ())


class OvenBlockingStub(rpcfw.BlockingStub):
    """Synchronous client for the bakery.Oven service."""

    service = _OVEN

    def temperature(self) -> int:
        return self._call(_OVEN_TEMPERATURE, ())


class KitchenStub(rpcfw.Stub):
    """Asynchronous client for the bakery.Kitchen service."""

    service = _KITCHEN

    async def is_open(self) -> bool:
        return await self._call(_KITCHEN_IS_OPEN, ())

    async def reserve(self) -> rpcfw.Ref[Oven]:
        return await self._call(_KITCHEN_RESERVE, ())


class KitchenBlockingStub(rpcfw.BlockingStub):
    """Synchronous client for the bakery.Kitchen service."""

    service = _KITCHEN

    def is_open(self) -> bool:
        return self._call(_KITCHEN_IS_OPEN, ())

    def reserve(self) -> rpcfw.Ref[Any]:
        return self._call(_KITCHEN_RESERVE, ())


class KitchenSkeleton(rpcfw.Skeleton):
    """Base class for implementing the bakery.Kitchen service."""

    service = _KITCHEN

    @abstractmethod
    def is_open(self) -> bool: ...

    @abstractmethod
    async def reserve(self) -> rpcfw.Ref[Oven]: ...
