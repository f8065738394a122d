"""An interface with two classes of each name.

Fields, enum values and union members were reversed after the lock file was written, so only it has their numbers.
"""

import dataclasses
import enum
from typing import Protocol

import msgspec

import rpcfw

SalesStatus = enum.StrEnum("Status", ["DONE", "OPEN"])
StockStatus = enum.StrEnum("Status", ["OPEN", "DONE"])
SalesItem = dataclasses.make_dataclass("Item", [("price", int), ("count", int)])
StockItem = dataclasses.make_dataclass("Item", [("count", int), ("price", int)])
SalesEvent = msgspec.defstruct("Event", [("sold", int)], tag="sold")
StockEvent = msgspec.defstruct("Event", [("stocked", int)], tag="stocked")


@rpcfw.service("depot.Depot")
class Depot(Protocol):
    async def sell(self, item: SalesItem, status: SalesStatus) -> None: ...

    async def stock(self, item: StockItem, status: StockStatus) -> None: ...

    async def report(self, event: StockEvent | SalesEvent) -> None: ...
