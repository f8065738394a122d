"""Long results without models have the correct values, and are sent without calling Python for each row."""

import collections
import dataclasses
import enum
import sys
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import numpy as np
import pydantic
import pytest
from sqlalchemy.engine.result import result_tuple

from rpcfw._core.codec import plan_of
from rpcfw._core.codec.send import numbers
from rpcfw._core.result_copy import encode_copy, encode_copy_for_json

ROWS = 500
Pair = tuple[int, float]
Point = collections.namedtuple("Point", ["day", "total"])
Status = enum.IntEnum("Status", ["OPEN"])
query_row = result_tuple(["day", "total"])


class Labelled(int, enum.Enum):
    def __new__(cls, number, label):
        member = int.__new__(cls, number)
        member._value_ = label
        return member

    FIRST = 1, 100


class Totals(TypedDict):
    day: int
    total: float


class Report(TypedDict):
    rows: list[Totals]
    mean: float


class User(pydantic.BaseModel):
    name: str = pydantic.Field("Ada", serialization_alias="userName")


class Envelope(pydantic.BaseModel, extra="allow"):
    data: Any = None


@dataclasses.dataclass
class Shop:
    name: str


@dataclasses.dataclass
class InternalShop(Shop):
    margin: int


def reordered():
    entries = collections.OrderedDict(a=1, b=2)
    entries.move_to_end("a")
    return entries


def library_calls(function, *arguments):
    """Return the number of calls of rpcfw's Python functions, after a call that warms up its caches."""
    function(*arguments)
    modules = []

    def record(frame, event, _):
        if event == "call":
            modules.append(frame.f_globals.get("__name__", ""))

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        function(*arguments)
    finally:
        sys.setprofile(previous)
    return sum(name.startswith("rpcfw.") for name in modules)


CHEAP = [
    (float, 0.5, 0.5),
    (float, np.float64(0.5), 0.5),
    (float, Decimal("0.5"), 0.5),
    (int, np.int64(1), 1),
    (int, Status.OPEN, 1),
    (int | None, Status.OPEN, 1),
    (float, Status.OPEN, 1.0),
    (Pair, (1, 2), (1, 2)),
    (Pair, Point(1, 0.5), (1, 0.5)),
    (Pair, Point(1, 2), (1, 2)),
    (Pair | None, query_row((1, 0.5)), (1, 0.5)),
    (tuple[int, float | None], query_row((1, None)), (1, None)),
    (tuple[int, ...], query_row((1, 2)), (1, 2)),
    (set[int], {Status.OPEN}, [1]),
    (dict[str, int], collections.Counter(a=1), {"a": 1}),
    (dict[str, int], reordered(), {"b": 2, "a": 1}),
]
OTHERS = [
    (int, Labelled.FIRST, 1),
    (bool, Status.OPEN, True),
    (Pair, query_row((Decimal(1), Decimal("0.5"))), (1, 0.5)),
    (dict[str, float], collections.Counter(a=1), {"a": 1}),
    (Totals, {"day": Status.OPEN, "total": 0.5}, {"day": 1, "total": 0.5}),
    (Totals, {"day": Status.OPEN, "total": 0.5, "margin": 3}, {"day": 1, "total": 0.5}),
    (tuple[Shop, int], (Shop("a"), Status.OPEN), ({"name": "a"}, 1)),
    (tuple[Shop, int], (InternalShop("a", 3), Status.OPEN), ({"name": "a"}, 1)),
]


@pytest.mark.parametrize(("declared", "row", "sent"), CHEAP + OTHERS)
def test_rows_are_sent_with_their_declared_numbers(declared, row, sent):
    assert plan_of(list[declared]).encode([row] * 20) == msgspec.msgpack.encode([sent] * 20)
    assert plan_of(dict[str, declared]).encode({"a": row}) == msgspec.msgpack.encode({"a": sent})


def test_a_row_with_an_undeclared_column_is_not_sent():
    with pytest.raises(ValueError, match="2 values"):
        plan_of(list[Pair]).encode([query_row((1, 0.5, 3))] * 20)


@pytest.mark.parametrize(("declared", "row"), [case[:2] for case in CHEAP])
def test_rows_are_checked_together(declared, row):
    assert library_calls(plan_of(list[declared]).encode, [row] * ROWS) < ROWS
    assert library_calls(plan_of(dict[int, declared]).encode, dict.fromkeys(range(ROWS), row)) < ROWS


def test_a_decimal_beside_typed_dicts_does_not_call_python_for_each():
    rows = [{"day": 1, "total": 0.5}] * ROWS
    report = {"rows": rows, "mean": Decimal("0.5")}
    encode = plan_of(Report).encode
    assert encode(report) == msgspec.msgpack.encode({"rows": rows, "mean": 0.5})
    assert library_calls(encode, report) < ROWS


@pytest.mark.parametrize(
    ("declared", "create"),
    [
        (float, lambda number: number),
        (Pair, lambda number: (1, number)),
        (Pair, lambda number: Point(1, number)),
        (list[float], lambda number: [number]),
        (dict[str, float], lambda number: collections.Counter(a=number)),
    ],
)
def test_a_number_in_the_last_row_is_converted(declared, create):
    rows = [create(0.5)] * 20 + [create(Decimal("0.5"))]
    assert plan_of(list[declared]).encode(rows) == msgspec.msgpack.encode([create(0.5)] * 21)


ENVELOPES = [
    (dict[str, Any], lambda rows: {"rows": rows}),
    (Any, lambda rows: collections.defaultdict(list, rows=rows)),
    (list[Any], collections.deque),
    (Envelope | None, lambda rows: Envelope(data=rows)),
    (list[Envelope], lambda rows: [Envelope(extra=rows)]),
]


@pytest.mark.parametrize(("declared", "wrap"), ENVELOPES)
def test_built_in_data_is_not_copied_again_for_json(declared, wrap):
    result = wrap([{"id": 1, "status": Status.OPEN}] * ROWS)
    copy = encode_copy(declared, result)
    assert encode_copy_for_json(declared, result, copy) == b""
    assert library_calls(encode_copy_for_json, declared, result, copy) < ROWS


@pytest.mark.parametrize(("declared", "wrap"), ENVELOPES)
def test_a_model_in_the_last_row_is_copied_for_json(declared, wrap):
    result = wrap([{"user": None}] * 20 + [{"user": User()}])
    assert b"userName" in encode_copy_for_json(declared, result, encode_copy(declared, result))


@pytest.mark.parametrize(
    ("declared", "row"),
    [(list[float], [Decimal(1)]), (dict[str, float], {"a": Decimal(1)}), (list[Pair], [(1, Decimal(1))])],
)
def test_a_short_collection_is_not_converted_by_column(declared, row, monkeypatch):
    monkeypatch.setattr(numbers, "_direct_targets", None)
    assert plan_of(declared).decode(plan_of(declared).encode(row)) == row


def test_a_column_of_decimals_with_a_signaling_nan_is_left_to_the_receiver():
    encoded = plan_of(list[float]).encode([Decimal(1)] * 20 + [Decimal("sNaN")])
    assert encoded == msgspec.msgpack.encode([1.0] * 20 + ["sNaN"])
