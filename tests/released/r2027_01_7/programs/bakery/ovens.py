"""An interface with a reference, whose service schema files record since release 0.7.0, and with a guard."""

import abc

import rpcfw


@rpcfw.service("bakery.Oven")
class Oven(rpcfw.Remote):
    async def temperature(self) -> int:
        return 220


@rpcfw.service("bakery.Kitchen")
class Kitchen(abc.ABC):
    def is_open(self) -> bool:
        return True

    @rpcfw.local
    def preheat(self) -> Oven:
        return Oven()

    @rpcfw.guard(is_open)
    @abc.abstractmethod
    async def reserve(self) -> rpcfw.Ref[Oven]: ...
