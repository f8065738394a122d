"""Items that do not fit their declared type end a stream, after all that came before them."""

import dataclasses
import enum
from collections.abc import AsyncIterator
from typing import Protocol

import pytest

import rpcfw
from rpcfw._core.codec import encode_value, plan_of_items
from rpcfw._protocols.native.batches import fitting_items


class Known(enum.Enum):
    NEW = "new"
    PAID = "paid"


class Newer(enum.Enum):
    NEW = "new"
    PAID = "paid"
    SHIPPED = "shipped"


@rpcfw.service("shop.Events")
class Then(Protocol):
    def watch(self, size: int) -> AsyncIterator[tuple[Known, bytes]]: ...


@rpcfw.service("shop.Events")
class Now:
    async def watch(self, size: int) -> AsyncIterator[tuple[Newer, bytes]]:
        for state in Newer:
            yield state, bytes(size)


@pytest.mark.parametrize("size", [1, 100_000], ids=["small", "large"])
async def test_items_before_a_value_that_the_client_does_not_know_arrive(size):
    seen = []
    async with rpcfw.serve(Now()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="does not know the value 'shipped'") as caught:
            async for state, _ in client.stub(Then).watch(size):
                seen.append(state)
    assert seen == [Known.NEW, Known.PAID]
    assert "it must be 'new' or 'paid'" in caught.value.message


@dataclasses.dataclass
class Line:
    sku: str


def test_items_before_the_first_invalid_one_are_delivered():
    plan = plan_of_items(Line)
    batch = encode_value([{"sku": "a"}, {"sku": "b"}, {"sku": 5}, {"sku": "c"}])
    assert fitting_items(plan, batch) == [Line("a"), Line("b")]
    assert fitting_items(plan, b"\xc1") == []


@rpcfw.service
class Numbers(Protocol):
    def count(self) -> AsyncIterator[int]: ...


class Listed(Numbers):
    async def count(self):
        return [1, 2]


async def test_a_list_in_place_of_a_stream_is_rejected_with_the_fix(caplog):
    async with rpcfw.serve(Listed()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(
            rpcfw.RpcError, match="must be an async iterator, not list; use `async def`"
        ) as caught:
            await anext(client.stub(Numbers).count())
    assert caught.value.code is rpcfw.Code.INTERNAL
    assert "returned by Listed.count, " in caplog.text
