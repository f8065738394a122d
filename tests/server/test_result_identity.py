"""Copying a result does not change its values, or duplicate and close its remote objects."""

import asyncio
import collections
import dataclasses
import itertools
import threading
import typing
import weakref

import numpy as np
import pydantic
import pytest

import rpcfw
from rpcfw._core.snapshot import snapshot
from rpcfw.testing import simulate
from rpcfw.testing.memory import in_memory
from tests.server.test_results import Handle, Prediction, batch_of_two


class Slotted:
    __slots__ = ("part",)

    def __init__(self, part):
        self.part = part


@dataclasses.dataclass
class Derived:
    field: object

    def __post_init__(self):
        self.part = self.field


HOLDERS = [
    (Slotted, lambda holder: holder.part),
    (Derived, lambda holder: holder.part),
    (Prediction, lambda holder: holder.scores),
    (lambda part: (part, [part]), lambda holder: holder[1][0]),
    (lambda part: collections.deque([part]), lambda holder: holder[0]),
    (lambda part: collections.UserDict(part=part), lambda holder: holder["part"]),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("outer", "inner"), [*itertools.product(HOLDERS, repeat=2)])
async def test_a_batch_copies_a_buffer_in_a_part_that_its_results_share(outer, inner):
    buffer = np.ones(1)
    results = await batch_of_two(lambda: [*map(outer[0], [inner[0](buffer)] * 2)])
    buffer[0] = 2
    assert [inner[1](outer[1](result))[0] for result in results] == [1, 1]


async def test_two_callers_do_not_share_a_nested_collection():
    first, second = await batch_of_two(lambda: [{"customer": each} for each in [{}] * 2])
    assert first["customer"] is not second["customer"]


@dataclasses.dataclass
class Room:
    async def read(self) -> None: ...


async def test_a_batch_does_not_duplicate_an_object_that_is_passed_by_reference():
    @rpcfw.service
    class Rooms:
        async def join(self) -> list[rpcfw.Ref[Handle]]:
            return await batch_of_two(lambda: [Room()] * 2)

    async with in_memory(Rooms()) as client:
        first, second = await client.stub(Rooms).join()
    assert first == second


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_timeout_does_not_close_a_batch_result_that_others_hold(is_kept):
    kept = Handle()

    @rpcfw.service
    class Loader:
        async def get(self) -> tuple[int, rpcfw.Ref[Handle]]:
            handle = await self._load(1)
            await asyncio.sleep(1)
            return handle.closed, handle

        @rpcfw.batched(max_size=2, max_wait_s=60, copy=True)
        async def _load(self, keys):
            await asyncio.sleep(2)
            return [kept if is_kept else Handle()] * 2

    async def scenario(*_):
        async with in_memory(Loader()) as client:
            stub = client.stub(Loader)
            hurried = rpcfw.with_options(stub, timeout_s=1)
            (closed, _), _ = await asyncio.gather(stub.get(), hurried.get(), return_exceptions=True)
            assert closed == 0

    simulate(scenario)


async def test_an_object_that_a_shielded_thread_returns_after_the_call_is_closed_once():
    opened, ended, tasks = Handle(), threading.Event(), []

    def abandon(handler):
        async def shielded(call):
            result = await handler(call)
            await asyncio.sleep(0.05)
            return result

        async def handle(call):
            tasks.append(asyncio.create_task(shielded(call)))
            await asyncio.sleep(0)
            raise rpcfw.RpcError(rpcfw.Code.ABORTED, "too slow")

        return handle

    @rpcfw.service
    class Opener:
        def open(self) -> rpcfw.Ref[Handle]:
            ended.wait(20)
            return opened

    async with (
        rpcfw.serve(Opener(), middleware=[abandon]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="too slow"):
            await client.stub(Opener).open()
        ended.set()
        await tasks[0]
    assert opened.closed == 1


async def test_the_errors_in_a_group_keep_their_causes():
    error = KeyError()
    error.__cause__ = OSError()
    group, _ = await batch_of_two(lambda: [ExceptionGroup("tasks", [error])] * 2)
    assert group.exceptions[0].__cause__ is error.__cause__


def test_the_copy_of_a_writable_view_is_writable():
    assert not snapshot(memoryview(bytearray(1))).readonly


class FirstValues(dict):
    def __iter__(self):
        return super().__iter__()

    def __getitem__(self, key):
        return super().__getitem__(key)[0]


class Wrapping(collections.OrderedDict):
    def __setitem__(self, key, value):
        super().__setitem__(key, [value])


@pytest.mark.parametrize("value", [FirstValues(a=[1]), Wrapping(a=1)], ids=type)
def test_a_copy_has_the_values_that_a_dict_subclass_stores(value):
    assert [*dict.values(snapshot(value))] == [[1]]


class ByIdentity:
    values: typing.ClassVar = weakref.WeakKeyDictionary()

    def __get__(self, row, cls):
        return 0 if row is None else self.values.get(row, 0)

    def __set__(self, row, value):
        self.values[row] = value


class Row:
    total = ByIdentity()


class Page(list):
    __slots__ = ("total",)


class Summary(pydantic.BaseModel, from_attributes=True):
    total: int


SUMMARY = Summary(total=0)


@pytest.mark.parametrize("create", [Row, Page, lambda: weakref.proxy(SUMMARY)])
def test_a_copy_keeps_attributes_that_are_stored_elsewhere(create):
    value = create()
    value.total = 3
    assert snapshot(value, Summary).total == 3
