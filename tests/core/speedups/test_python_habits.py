"""Common uses of Python objects, such as copying and subclassing, work with either core."""

import copy
import dataclasses
import typing

import pytest

import rpcfw
from rpcfw._core.observers.observer import CallCounter
from rpcfw.limiter import RetryBudget
from rpcfw.middleware import Retry

Bare = typing.List  # noqa: UP006  # the older spelling is what is tested


@dataclasses.dataclass
class Bag:
    things: Bare


@rpcfw.service("tests.Habits")
class Habits:
    async def pack(self, things: Bare) -> Bag:
        return Bag(things)

    async def size(self, text: str) -> int:
        return len(text)


async def test_a_list_without_a_type_of_items_is_sent(rpcfw_memory):
    async with rpcfw_memory(Habits()) as client:
        assert await client.stub(Habits).pack([1, "a"]) == Bag([1, "a"])


def test_a_copy_of_a_retry_has_a_budget_of_its_own():
    retry = Retry(budget=RetryBudget(0.5, reserve=2))
    retry.budget.untold = 3
    copied = copy.deepcopy(retry)
    assert copied.budget.untold == 3
    assert copied.budget.withdraw(0.0)
    assert (copied.budget.tokens(0.0), retry.budget.tokens(0.0)) == (1, 2)


def test_a_copy_of_a_counter_has_its_counts():
    class Counter(CallCounter):
        succeeded = failed = None

    counter = Counter()
    counter.begun = 7
    assert copy.copy(counter).begun == 7


def test_a_middleware_finds_the_name_of_the_handler_below():
    async def handler(call): ...

    assert Retry()(handler).__name__ == "retry"


async def test_a_budget_need_not_derive_from_ours():
    class Budget:
        untold = 0

    budget = Budget()
    async with (
        rpcfw.serve(Habits()) as server,
        rpcfw.connect(server.endpoint, retry=Retry(budget=budget)) as client,
    ):
        assert await client.stub(Habits).size("tea") == 3
    assert budget.untold == 1


async def test_options_keep_the_slots_of_a_subclass_of_a_stub(rpcfw_memory):
    async with rpcfw_memory(Habits()) as client:

        class Ours(type(client.stub(Habits))):
            __slots__ = ("tenant", "unset")

        stub = Ours(client)
        stub.tenant = "acme"
        hasty = stub.with_options(timeout_s=5)
        assert (hasty.tenant, await hasty.size("tea")) == ("acme", 3)


@pytest.mark.both_loops
async def test_metadata_count_towards_the_size_of_a_frame():
    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_frame_bytes=16_384))
    async with rpcfw.serve(Habits(), limits=limits) as server, rpcfw.connect(server.endpoint) as client:
        stub = rpcfw.with_options(client.stub(Habits), metadata={"token": "x" * 16_000})
        assert [await stub.size("y" * 900) for _ in range(3)] == [900] * 3
