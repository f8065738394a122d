"""Each request has a task and a context of its own: nothing that a handler does to its task reaches the next one.

The requests come in one read, where it would be cheapest to serve them in one task (see
docs/internals/architecture.md).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextvars import ContextVar
from typing import Any

import pytest
import pytest_asyncio

import rpcfw
from rpcfw import current_call
from tests.support.harness import Harness, until
from tests.support.raw_peer import RawPeer

NOBODY: dict[str, str] = {}
SESSION: ContextVar[dict[str, str]] = ContextVar("session", default=NOBODY)
MANY = 40


@rpcfw.service("tests.Contract")
class Office:
    """Handlers that leave something in their task."""

    def __init__(self) -> None:
        self.begun: list[int] = []
        self.go = asyncio.Event()
        self.kept: dict[asyncio.Task[Any], int] = {}
        self.released: list[int] = []
        self.left: list[asyncio.Task[int]] = []

    async def quick(self, number: int) -> str:
        self.begun.append(number)
        return _task().get_name()

    async def slow(self, number: int) -> str:
        self.begun.append(number)
        await self.go.wait()
        return _task().get_name()

    async def equal(self, number: int) -> bool:
        found, mine = SESSION.get(), dict[str, str]()  # equals the one that was there, and is another
        SESSION.set(mine)
        return found is NOBODY

    async def kept_by_task(self, number: int) -> int:
        return self.kept.setdefault(_task(), number)

    async def with_attribute(self, number: int) -> int:
        _task().user = getattr(_task(), "user", number)
        return _task().user

    async def with_callback(self, number: int) -> None:
        _task().add_done_callback(lambda _: self.released.append(number))

    async def cancelled_and_not(self, number: int) -> None:
        _task().cancel()
        _task().uncancel()

    async def renamed(self, number: int) -> str:
        _task().set_name(f"job {number}")
        await asyncio.sleep(0)
        return _task().get_name()

    async def cancelling(self, number: int) -> None:
        mine = {task for task in asyncio.all_tasks() if task.get_name().startswith("tests.Contract/")}
        for task in mine - {_task()}:
            task.cancel()

    async def leaving(self, number: int) -> None:
        async def later() -> int:
            await self.go.wait()
            return int(current_call().arguments[0])

        self.left.append(asyncio.create_task(later()))


def _task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


class BatchCaller:
    """An office, and a peer that sends all its requests in one write."""

    def __init__(self, office: Office, server: rpcfw.Server, peer: RawPeer) -> None:
        self.office, self.server, self.peer = office, server, peer

    def send(self, *names: str) -> range:
        """Numbers of the calls, as streams and as arguments."""
        first = self.peer.last_stream + 1
        numbers = range(first, first + len(names))
        requests = [
            self.peer.request(name, {"number": number}) for name, number in zip(names, numbers, strict=True)
        ]
        self.peer.write(b"".join(requests))
        return numbers

    async def replies(self, numbers: range) -> list[Any]:
        return [await self.peer.reply(number) for number in numbers]


@pytest_asyncio.fixture
async def batch_caller(tcp_harness: Harness) -> AsyncIterator[BatchCaller]:
    SESSION.set(NOBODY)  # in the context that the server starts in
    office = Office()
    server = await tcp_harness.serve(office)
    peer = await RawPeer.connect(server)
    yield BatchCaller(office, server, peer)
    office.go.set()
    await peer.close()


async def test_a_context_variable_set_to_an_equal_value_does_not_leak_into_the_next_call(
    batch_caller: BatchCaller,
) -> None:
    assert await batch_caller.replies(batch_caller.send(*["equal"] * 4)) == [True] * 4


@pytest.mark.parametrize("method", ["kept_by_task", "with_attribute"])
async def test_task_local_state_belongs_to_one_call(batch_caller: BatchCaller, method: str) -> None:
    numbers = batch_caller.send(*[method] * 4)
    assert await batch_caller.replies(numbers) == list(numbers)


async def test_a_callback_on_the_task_is_called_when_the_handler_has_ended(batch_caller: BatchCaller) -> None:
    numbers = batch_caller.send("with_callback", "slow", "with_callback")
    await until(lambda: len(batch_caller.office.released) == 2)
    assert batch_caller.office.released == [numbers[0], numbers[2]]


async def test_a_withdrawn_cancellation_affects_no_other_call(batch_caller: BatchCaller) -> None:
    numbers = batch_caller.send("quick", "cancelled_and_not", "slow", "quick")
    await until(lambda: len(batch_caller.office.begun) == 3)
    batch_caller.office.go.set()
    assert await batch_caller.peer.reply(numbers[2]) == "tests.Contract/slow"


async def test_calls_are_answered_whose_tasks_were_cancelled_before_they_began(
    batch_caller: BatchCaller,
) -> None:
    (connection,) = batch_caller.server._connections
    connection.expect_late()  # so that all of them begin in the next turn
    numbers = batch_caller.send("cancelling", "slow", "quick")
    assert (await batch_caller.peer.refusal(numbers[1])).code == rpcfw.Code.CANCELLED
    assert await batch_caller.peer.reply(numbers[2]) == "tests.Contract/quick"


async def test_cancelling_all_tasks_still_answers_batched_calls(batch_caller: BatchCaller) -> None:
    batch_caller.office.go.set()
    for number in batch_caller.send("cancelling", *["quick", "cancelling"] * MANY):
        await batch_caller.peer.reply(number)


async def test_a_task_is_named_after_its_method_unless_the_handler_renames_it(
    batch_caller: BatchCaller,
) -> None:
    batch_caller.office.go.set()
    numbers = batch_caller.send("quick", "renamed", "slow", "quick")
    quick, slow = "tests.Contract/quick", "tests.Contract/slow"
    assert await batch_caller.replies(numbers) == [quick, f"job {numbers[1]}", slow, quick]


async def test_handlers_start_in_request_order_in_one_turn_even_if_some_wait(
    batch_caller: BatchCaller,
) -> None:
    numbers = batch_caller.send(*["slow", "quick"] * MANY)
    await until(lambda: bool(batch_caller.office.begun))
    assert batch_caller.office.begun == list(numbers)


async def test_work_that_outlives_a_handler_keeps_its_call_context(batch_caller: BatchCaller) -> None:
    numbers = batch_caller.send(*["leaving"] * MANY)
    await batch_caller.replies(numbers)
    batch_caller.office.go.set()
    assert await asyncio.gather(*batch_caller.office.left) == list(numbers)
