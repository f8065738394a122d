"""Each change that the manual calls safe, with each version as the leader and each member as the receiver."""

import asyncio
import dataclasses
import itertools
from collections.abc import Sequence
from typing import Annotated

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw import raft
from tests.raft.test_replicated_deploys import simulated

NUMBERS = itertools.count()


def generate():
    return next(NUMBERS)


@dataclasses.dataclass
class Trace:
    id: int = dataclasses.field(default_factory=generate)


def shop(change=""):
    """Return a version of the service. `change` names what it has in addition to the first one."""

    class Line(pydantic.BaseModel):
        sku: Annotated[str, pydantic.AfterValidator(lambda sku: sku + "+")]
        units: int = 1
        if change == "generated field of a nested model":
            id: int = pydantic.Field(default_factory=generate)

    class Place(msgspec.Struct, array_like=True):
        shelf: int = 0
        if change == "generated positional field":
            id: int = msgspec.field(default_factory=generate)

    @dataclasses.dataclass
    class Order:
        lines: tuple[Line, ...]
        place: Place
        if change == "request field":
            note: str = ""
        if change == "generated field":
            id: int = dataclasses.field(default_factory=generate)
        if change == "generated record":
            trace: Trace = dataclasses.field(default_factory=Trace)

    @dataclasses.dataclass
    class Sale:
        order: Order
        if change == "state field":
            is_paid: bool = False

    class Shop:
        sales: list[Sale]
        if change == "attribute":
            count: int

        if change == "parameter":

            async def sell(self, order: Order, note: str = "", *, tags: Sequence[str] = ()) -> Order:
                return self._sell(order)

        else:

            async def sell(self, order: Order) -> Order:
                return self._sell(order)

        if change == "command":

            async def clear(self) -> None: ...

        def _sell(self, order):
            assert order.lines[0].model_fields_set == {"sku"}
            assert order.lines[0].sku == "tea++"  # validated by the client and by one member
            self.sales.append(Sale(order))
            if change == "attribute":
                self.count += 1
            return order

        @raft.reads
        async def view(self) -> list[str]:
            return [*map(repr, self.sales)]

    Shop.order = staticmethod(lambda: Order((Line(sku="tea"),), Place()))
    return raft.replicated(rpcfw.service(Shop))


async def lead(cluster, number):
    leader = (await cluster.call("status", service=raft.Admin)).leader
    await cluster.call("transfer", cluster.urls[number], at=cluster.urls.index(leader), service=raft.Admin)
    await asyncio.sleep(0.1)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("removed", "added"),
    [
        ("", "parameter"),
        ("", "command"),
        ("", "request field"),
        ("", "generated field"),
        ("", "generated field of a nested model"),
        ("", "generated positional field"),
        ("", "generated record"),
        ("", "attribute"),
        ("", "state field"),
        ("parameter", ""),
        ("attribute", ""),
        ("state field", ""),
        ("request field", ""),
    ],
)
def test_no_call_fails_during_a_safe_change(removed, added, caplog):
    old, new = shop(removed), shop(added)

    @simulated(3)
    async def play(cluster):
        await cluster.deploy(old)
        sold = 0
        for upgraded in 0, 1:
            await cluster.deploy(new, upgraded)
            for leader in 0, 2:  # a new and an old one
                await lead(cluster, leader)
                for receiver, caller in itertools.product(range(3), (old, new)):
                    async with rpcfw.connect(cluster.urls[receiver], retry=None) as client:
                        await client.stub(caller).sell(caller.order())
                    sold += 1
        await cluster.deploy(new, 2)
        assert len(await cluster.view()) == sold
        assert not cluster.exits

    play()
    assert "diverged" not in caplog.text
