"""The replicated service of the simulation, in every version that the operator can deploy."""

import dataclasses
import functools
from typing import Any

import rpcfw
import rpcfw.raft

Receipt = tuple[int, int, str]
"""The position of a sale, the stock that it left, and a stamp that only nondeterministic commands set."""


@dataclasses.dataclass(frozen=True)
class Build:
    """What a member runs.

    Attributes:
        machine: represents anything local that a nondeterministic command can depend on.
        stock: the default of an attribute.
        step: the number of tickets in a sale, which represents a command's logic.
        has_note: whether a nested type has an additional field.
        has_tags: whether there is an additional attribute, and a command that changes it.
    """

    machine: str = ""
    stock: int = 1000
    step: int = 1
    has_note: bool = False
    has_tags: bool = False


@dataclasses.dataclass
class View:
    """The whole state. `tags` is None in a version without that attribute."""

    sales: list[tuple[int, Receipt]]
    stock: int
    hidden: str
    tags: list[int] | None


@functools.cache
def service_of(build: Build) -> Any:
    """Return the service class of a build."""

    @dataclasses.dataclass
    class Sale:
        token: int
        receipt: Receipt
        if build.has_note:
            note: str = "none"

    @rpcfw.raft.replicated(shared_keys=True)
    @rpcfw.service("sim.Tickets")
    class Tickets:
        sales: list[Sale]
        stock: int = build.stock
        hidden: str

        async def sell(self, token: int, quirk: str, machines: list[str]) -> Receipt:
            """Record a sale. On `machines`, the command behaves differently in the way that `quirk` names."""
            is_affected = build.machine in machines
            if (quirk == "succeeds" and not is_affected) or (quirk == "raises" and is_affected):
                raise OSError(f"sale {token} failed")
            if quirk == "state" and is_affected:
                self.hidden += build.machine
            self.stock -= build.step
            stamp = build.machine if quirk == "result" and is_affected else ""
            self.sales.append(Sale(token, (len(self.sales), self.stock, stamp)))
            return self.sales[-1].receipt

        @rpcfw.raft.reads
        async def view(self) -> View:
            sales = [(sale.token, sale.receipt) for sale in self.sales]
            return View(sales, self.stock, self.hidden, [*self.tags] if build.has_tags else None)

        if build.has_tags:
            tags: list[int]

            async def tag(self, token: int) -> None:
                self.tags.append(token)

    Tickets.__name__ = Tickets.__qualname__  # otherwise each start searches for the methods' definitions
    return Tickets
