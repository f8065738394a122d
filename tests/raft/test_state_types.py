"""The state of a replicated service either survives a snapshot, or is reported when the service is declared."""

import collections
import dataclasses
import datetime
import decimal
import enum
import pathlib
import uuid
from collections.abc import Callable, Mapping, MutableSet, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, ClassVar, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw import raft
from rpcfw._core.interface.dependencies import warn_once
from rpcfw.raft.services.initial_state import changed_constants, check_restored
from rpcfw.raft.services.state_machine import ServiceMachine


class Plain:
    pass


class Color(enum.StrEnum):
    RED = "red"


class Pair(NamedTuple):
    left: int
    right: str


class Row(TypedDict):
    values: list[int]


class Record(msgspec.Struct):
    values: list[int]


@dataclasses.dataclass(frozen=True)
class Point:
    x: int


@dataclasses.dataclass
class Tree:
    children: list["Tree"]


@dataclasses.dataclass
class Late:
    count: int = dataclasses.field(init=False, default=0)


@dataclasses.dataclass
class Reset:
    count: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.count = 0


@dataclasses.dataclass
class Seeded:
    seed: dataclasses.InitVar[int]

    def __post_init__(self, seed): ...


@dataclasses.dataclass
class Holder:
    value: Plain


class Model(pydantic.BaseModel, extra="allow"):
    count: int = pydantic.Field(0, alias="Count")
    secret: pydantic.SecretStr = pydantic.SecretStr("")
    values: list[int] = []


class Arbitrary(pydantic.BaseModel, arbitrary_types_allowed=True):
    value: Plain


class Excluded(pydantic.BaseModel):
    count: int = pydantic.Field(0, exclude=True)


def changed(value, **attributes):
    for name, item in attributes.items():
        setattr(value, name, item)
    return value


def service(*bases, annotations=(), **attributes):
    async def clear(self) -> None: ...

    body = {"__annotations__": dict(annotations), "clear": clear, **attributes}
    return raft.replicated(rpcfw.service(type("Store", bases, body)))


def restored(declared, value):
    cls = service(annotations={"items": list[declared]})
    first, second = ServiceMachine(cls), ServiceMachine(cls)
    first.instance.items.append(value)
    second.load(first.save())
    return second.instance.items[0]


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


KEYS = [Point(1), Pair(1, "a"), (1, "a"), 1.5, True, b"a", Color.RED, uuid.UUID(int=1), datetime.date.min]
VALUES = [
    *KEYS,
    changed(Late(), count=1),
    changed(Reset(), count=1),
    Excluded(count=1),
    Model(Count=1, secret="s", more=2),
    Tree([Tree([])]),
    Record([1]),
    bytearray(b"a"),
    decimal.Decimal("1.10"),
    pathlib.Path("a"),
]
STORED = [
    *((type(value), value) for value in VALUES),
    *((dict[type(key), int], {key: 1}) for key in KEYS),
    (Row, {"values": [1]}),
    (Point | Tree | None, Point(1)),
    (Mapping[int | str, Sequence[Any]], {1: ["a"]}),
    (float, 1),
    (int | msgspec.UnsetType, 1),
]


def test_supported_types_survive_a_snapshot(caplog):
    for declared, value in STORED:
        copy = restored(declared, value)
        assert copy == value
        check_restored("items", value, copy, {})
    assert not caplog.text


@pytest.mark.parametrize(
    "declared",
    [
        *(
            Plain,
            Plain | None,
            Holder,
            Arbitrary,
            Seeded,
            dict[Plain, int],
            dict[list[int], int],
            dict[Tree, int],
        ),
        *(collections.deque[int], collections.defaultdict[str, int], collections.Counter[str], set[str]),
        *(collections.OrderedDict[str, int], Callable[[], int], type[int], complex, range, ValueError),
    ],
    ids=str,
)
def test_a_nested_type_that_cannot_be_stored_is_rejected(declared):
    with pytest.raises(rpcfw.InterfaceError, match=r"Store\.items"):
        service(annotations={"items": dict[str, list[declared]]})


@pytest.mark.parametrize("empty", [{}, [], set(), collections.deque(), bytearray()])
def test_an_empty_class_attribute_requires_an_annotation(empty):
    for bases, attributes in ((), {"taken": empty}), ((type("Base", (), {"taken": empty}),), {}):
        with pytest.raises(rpcfw.InterfaceError, match=r"Store\.taken has no annotation"):
            service(*bases, **attributes)
    service(annotations={"taken": ClassVar[Any]}, taken=empty)


@pytest.mark.parametrize(
    ("declared", "problem", "advised"),
    [
        (MutableSet[str], "contains a set", list[str]),
        (AbstractSet[str], "contains a set", list[str]),
        (pydantic.FutureDate, "requires a future date", datetime.date),
        (pydantic.FutureDatetime, "requires a future date", datetime.datetime),
    ],
)
def test_a_type_that_depends_on_the_member_or_the_time_is_rejected(declared, problem, advised):
    async def add(self, item: declared) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=rf"Store\.items {problem}"):
        service(annotations={"items": list[declared]})
    with pytest.raises(rpcfw.InterfaceError, match=rf"Store\.add {problem}"):
        service(add=add)
    service(annotations={"items": list[advised]})


@pytest.mark.parametrize("declared", [AbstractSet[str], pydantic.FutureDate])
def test_a_read_can_take_a_type_that_a_command_cannot(declared):
    async def find(self, wanted: declared) -> None: ...

    service(find=raft.reads(find))


def test_changes_to_unannotated_constants_are_found(caplog):
    cls = service(prices={"a": [Late()]}, hooks=[Plain(), float("nan")], tags={"a"}, limits=(), late=Late())
    assert "Store.prices has no annotation" in caplog.text
    assert "limits" not in caplog.text
    assert changed_constants(cls) == []
    cls.prices["a"][0].count = cls.late.count = 1
    cls.tags.add("b")
    assert changed_constants(cls) == ["late", "prices", "tags"]


def test_harmless_differences_are_accepted():
    value = [1, True, Color.RED, (1,), float("nan"), *[Point(1)] * 2, Plain()]
    check_restored("items", value, [1.0, 1, "red", [1], float("nan"), Point(1), Point(1), Plain()], {})


@pytest.mark.parametrize(
    ("value", "copy", "message"),
    [
        ([changed(Reset(), count=1)], [Reset()], r"items\[0\].count has another value"),
        ({"values": [], "more": 1}, {"values": []}, r"items\['more'\] is missing"),
        ([Point(1)], [{"x": 1}], r"items\[0\] is a Point"),
        ([Record([])] * 2, [Record([]), Record([])], r"items\[0\] and items\[1\] are the same"),
        (collections.deque([1], 1), collections.deque([1]), "items.maxlen"),
    ],
)
def test_a_difference_is_reported_with_its_path(value, copy, message):
    with pytest.raises(rpcfw.InterfaceError, match=message):
        check_restored("items", value, copy, {})
