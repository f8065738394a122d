"""`batched(copy=...)` decides whether callers receive copies."""

import asyncio
import collections
import dataclasses
import enum
import functools
import threading
import typing

import msgspec
import numpy as np
import pydantic
import pytest

import rpcfw
from rpcfw.testing import simulate
from rpcfw.testing.memory import in_memory
from tests.server.test_results import Handle, Prediction


async def batch_of_two(results, copy):
    class Model:
        @rpcfw.batched(max_size=2, max_wait_s=60, copy=copy)
        def run(self, keys):
            return results()

    return await asyncio.gather(*map(Model().run, range(2)), return_exceptions=True)


@dataclasses.dataclass(frozen=True)
class Frozen:
    scores: object


class Scores(pydantic.BaseModel):
    scores: object


class Slotted:
    __slots__ = ("empty", "scores")

    def __init__(self, scores):
        self.scores = scores


class Tensor(float):
    def __new__(cls, scores):
        (self := super().__new__(cls)).scores = scores
        return self

    def __deepcopy__(self, memo):
        return Tensor(self.scores.copy())


@pytest.mark.parametrize(
    ("wrap", "read"),
    [
        (lambda row: row, lambda result: result),
        (memoryview, lambda result: result),
        (lambda row: {"top": (1, collections.deque([row]))}, lambda result: result["top"][1][0]),
        (lambda row: Scores(scores=row), lambda result: result.scores),
        (lambda row: [Prediction({"top": Frozen(row)})], lambda result: result[0].scores["top"].scores),
        (Slotted, lambda result: result.scores),
        (Tensor, lambda result: result.scores),
    ],
)
async def test_a_copy_is_independent_of_a_result_that_the_service_keeps(wrap, read, caplog):
    buffer = np.array([[1.5], [2.5]])
    kept = [*map(wrap, buffer)]
    results = await batch_of_two(lambda: kept, copy=True)
    buffer[:] = 0
    assert [read(result)[0] for result in results] == [1.5, 2.5]
    assert [*map(type, results)] == [*map(type, kept)]
    assert not caplog.text


@dataclasses.dataclass
class Derived:
    scores: object

    def __post_init__(self):
        self.best = self.scores[:1]


@dataclasses.dataclass(frozen=True)
class DerivedWithoutFields:
    scores: dataclasses.InitVar[object]

    def __post_init__(self, scores):
        object.__setattr__(self, "best", scores[:1])


class BestSlot:
    __slots__ = ("best",)


@dataclasses.dataclass(slots=True)
class DerivedInSlot(BestSlot):
    scores: object
    __post_init__ = Derived.__post_init__


@pydantic.dataclasses.dataclass
class ValidatedDerived:
    scores: object
    __post_init__ = Derived.__post_init__


class DerivedStruct(msgspec.Struct, dict=True):
    scores: object
    __post_init__ = Derived.__post_init__


class Row(typing.NamedTuple):
    scores: object


class DerivedRow(Row):
    def __init__(self, scores):
        self.best = scores[:1]


class Private(Scores):
    _best: object = None

    def model_post_init(self, context):
        self._best = self.scores[:1]

    @property
    def best(self):
        return self._best


class Cached(Scores):
    @functools.cached_property
    def best(self):
        return self.scores[:1]


class Circular(Derived):
    def __post_init__(self):
        super().__post_init__()
        self.root = self


class Uncopyable:
    def __deepcopy__(self, memo):
        raise RuntimeError


class WithUncopyable(Derived):
    def __post_init__(self):
        super().__post_init__()
        self.graph = Uncopyable()


@pytest.mark.parametrize(
    "cls",
    [
        Derived,
        DerivedWithoutFields,
        DerivedInSlot,
        ValidatedDerived,
        DerivedStruct,
        DerivedRow,
        Private,
        Cached,
        Circular,
        WithUncopyable,
    ],
)
async def test_attributes_that_are_not_fields_are_copied(cls):
    buffer = np.ones(2)
    kept = cls(scores=buffer)
    assert kept.best.base is buffer
    result, _ = await batch_of_two(lambda: [kept] * 2, copy=True)
    buffer[:] = 0
    assert (type(result), result.best[0]) == (cls, 1)


async def test_a_cycle_does_not_keep_ordinary_objects_from_being_copied():
    buffer = np.ones(2)
    result, _ = await batch_of_two(lambda: [Circular([Prediction(buffer)])] * 2, copy=True)
    buffer[:] = 0
    assert result.scores[0].scores[0] == 1
    assert result.root is result


async def test_an_attribute_that_is_too_deep_to_copy_does_not_keep_the_fields_from_being_copied():
    kept = Derived(bytearray([1]))
    kept.history = functools.reduce(lambda chain, _: Prediction(chain), range(200_000), None)
    result, _ = await batch_of_two(lambda: [kept] * 2, copy=True)
    kept.scores[0] = 0
    assert result.scores[0] == 1


async def test_the_reason_for_a_partial_copy_is_logged(caplog):
    kept = Derived(bytearray([1]))
    kept.history = functools.reduce(lambda chain, _: Prediction(chain), range(200_000), None)
    with caplog.at_level("DEBUG", "rpcfw"):
        await batch_of_two(lambda: [kept] * 2, copy=True)
    assert "only the fields of Derived are copied: RecursionError" in caplog.text


async def test_without_copies_callers_receive_the_returned_objects(caplog):
    buffer = np.ones(2)
    kept = Prediction(buffer[:1])
    first, second = await batch_of_two(lambda: [[buffer, kept]] * 2, copy=False)
    assert first is second
    assert (first[0] is buffer, first[1] is kept, caplog.text) == (True, True, "")


@pytest.mark.parametrize("copy", [True, False])
async def test_an_error_reaches_only_its_caller(copy):
    failed, result = await batch_of_two(lambda: [KeyError("a"), [1]], copy)
    assert (type(failed), result) == (KeyError, [1])


async def test_objects_with_an_identity_are_not_copied():
    parts = [Handle(), threading.Lock(), asyncio.Event(), enum.Enum("Color", "red").red]
    result, _ = await batch_of_two(lambda: [Prediction(parts)] * 2, copy=True)
    assert result.scores is not parts
    assert [*map(id, result.scores)] == [*map(id, parts)]


async def test_a_result_may_contain_itself():
    circular = [bytearray(1)]
    circular.append(circular)
    result, _ = await batch_of_two(lambda: [circular] * 2, copy=True)
    circular[0][0] = 1
    assert result[0][0] == 0


async def test_an_object_that_is_passed_by_reference_is_not_copied():
    class Room:
        async def read(self) -> None: ...

    @rpcfw.service
    class Rooms:
        async def join(self) -> list[rpcfw.Ref[Handle]]:
            return await batch_of_two(lambda: [Room()] * 2, copy=True)

    async with in_memory(Rooms()) as client:
        first, second = await client.stub(Rooms).join()
    assert first == second


def closed_after_a_timeout(copy, load):
    """Return how often each result has been closed, after the second of two callers has timed out."""
    loaded = []

    @rpcfw.service
    class Loader:
        async def get(self, key: int) -> rpcfw.Ref[Handle]:
            return await self._load(key)

        @rpcfw.batched(max_size=2, max_wait_s=60, copy=copy)
        async def _load(self, keys):
            await asyncio.sleep(2)
            loaded.extend(load())
            return [loaded[key] for key in keys]

    async def scenario(*_):
        async with in_memory(Loader()) as client:
            stub = client.stub(Loader)
            hurried = rpcfw.with_options(stub, timeout_s=1)
            _held = await asyncio.gather(stub.get(0), hurried.get(1), return_exceptions=True)
            await asyncio.sleep(1)
            closed.extend(getattr(each, "closed", 0) for each in loaded)

    closed = []
    simulate(scenario)
    return closed


@pytest.mark.parametrize("copy", [True, False])
def test_the_object_of_a_cancelled_call_is_released_unless_another_caller_receives_it(copy, caplog):
    assert closed_after_a_timeout(copy, lambda: [Handle(), Handle()]) == [0, 1]
    assert closed_after_a_timeout(copy, lambda: [Handle()] * 2) == [0, 0]
    assert "batch" not in caplog.text


def test_omitting_copy_explains_both_choices():
    with pytest.raises(
        TypeError, match=r"copy=True if the method reuses a buffer .* copy=False if each result is new"
    ):
        rpcfw.batched(max_size=1, max_wait_s=0)


def test_copy_must_be_a_boolean():
    with pytest.raises(ValueError, match="copy must be True or False, got 'deep'"):
        rpcfw.batched(max_size=1, max_wait_s=0, copy="deep")


class Encoding(collections.UserDict):
    pass


@dataclasses.dataclass
class Output(collections.OrderedDict):
    scores: object = None

    def __post_init__(self):
        self["scores"] = self.scores


@pytest.mark.parametrize("cls", [Encoding, Output, collections.UserDict])
async def test_a_mapping_with_attributes_does_not_share_a_reused_buffer(cls):
    buffer = bytearray([1])

    class Model:
        @rpcfw.batched(max_size=1, max_wait_s=60, copy=True)
        async def run(self, keys):
            return [cls(scores=buffer)]

    result = await Model().run(0)
    buffer[0] = 2
    assert (type(result), result["scores"][0]) == (cls, 1)
