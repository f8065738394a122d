"""The quick tests of a result accept ordinary values, and never one that a caller would reject."""

import dataclasses
import datetime
import decimal
import enum
import pathlib
import types
import uuid
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from rpcfw._core.codec.send.explanations import explain_encoding
from rpcfw._core.result_checks import checks_of
from rpcfw._core.snapshot import copy_outline


class Color(enum.Enum):
    RED = "red"


class Line(pydantic.BaseModel, from_attributes=True):
    sku: str = pydantic.Field(max_length=3)
    total: decimal.Decimal = 0
    labels: dict[str, str] = {}


class Special(Line):
    pass


class Entry(TypedDict):
    id: int


@dataclasses.dataclass
class Tree:
    children: list["Tree"]
    parent_id: int | None = None


def line(**changes):
    return Line(sku="tea").model_copy(update=changes)


@pytest.mark.parametrize(
    ("declared", "valid", "invalid"),
    [
        (list[Line], [line()], [line(), None]),
        (Line, line(total=decimal.Decimal(1)), line(total="much")),
        (Line, line(sku="abc"), line(sku="abcd")),
        (Line, line(labels={"a": "b"}), line(labels={1: "b"})),
        (Line, line(labels={}), line(labels={"a": None})),
        (Line, line(), Line.model_construct()),
        (list[Line | None], [None, line()], [1]),
        (list[Entry], [{"id": 1}], [{}]),
        (Tree, Tree([Tree([], 1)]), Tree([Tree([], "1")])),
        (list[Literal["a", 1]], ["a", 1], ["b"]),
        (list[Color], [Color.RED, "red"], ["blue"]),
        (list[uuid.UUID], [uuid.UUID(int=1)], ["text"]),
        (list[pathlib.Path], [pathlib.Path("a")], [None]),
        (list[pydantic.AwareDatetime], [datetime.datetime.now(datetime.UTC)], [None]),
        (tuple[float, bytes], (1, b""), (1, None)),
        (list[Annotated[int, msgspec.Meta(ge=0)]], [0], [-1]),
        (list[Annotated[int | None, pydantic.Field(ge=0)]], [0, None], [-1]),
        (Annotated[list[Line], pydantic.Field(min_length=1)], [line()], []),
    ],
)
def test_a_valid_value_passes_and_an_invalid_one_fails(declared, valid, invalid):
    checks = checks_of(declared)
    assert (checks.is_valid(valid), checks.is_acceptable(valid)) == (True, True)
    assert (checks.is_valid(invalid), checks.is_acceptable(invalid)) == (False, False)


@pytest.mark.parametrize(
    "row", [{"sku": "tea"}, types.SimpleNamespace(sku="tea"), Special(sku="tea")], ids=type
)
def test_an_object_that_the_encoder_converts_needs_no_decoding(row):
    checks = checks_of(list[Line])
    assert (checks.is_plain([row]), checks.is_acceptable([row])) == (False, True)


def test_the_fields_of_a_subclass_are_checked():
    problem = checks_of(list[Line]).problem_of([Special(sku="tea").model_copy(update={"sku": None})])
    assert "[0].sku" in str(problem)


def test_only_built_in_data_is_plain_in_any():
    is_plain = checks_of(dict[str, Any]).is_plain
    assert (is_plain({"a": [1, {"b": None}]}), is_plain({"a": [line()]})) == (True, False)


def test_an_outline_has_its_own_lists_of_messages_and_shares_the_other_messages():
    lines, tree = [line()], Tree([Tree([])])
    copied_lines, copied_tree = copy_outline((lines, tree), tuple[list[Line], Tree])
    assert (copied_lines is lines, copied_lines[0] is lines[0]) == (False, True)
    assert (copied_tree == tree, copied_tree.children is tree.children) == (True, False)


def test_the_search_for_an_invalid_part_visits_rows_that_refer_to_each_other_once():
    rows = [types.SimpleNamespace() for _ in range(30)]
    for row in rows:
        row.others = [*rows]
    rows[0].id = 2**70
    assert "id: 1180591620717411303424 is out of range" in str(explain_encoding(OverflowError(), rows[0]))
