"""Constraints are read from annotations of msgspec, annotated_types and pydantic, and compared by what they accept."""

from __future__ import annotations

import datetime
import re
from typing import Annotated, Any, NewType

import annotated_types
import msgspec
import pydantic
import pytest

from rpcfw._core.interface import compare, schema_of, service, service_schema, spec_of

Percent = NewType("Percent", Annotated[int, msgspec.Meta(ge=0, le=100)])  # type: ignore[valid-newtype]


class Model(pydantic.BaseModel):
    """Each field has a constraint in one of pydantic's ways."""

    field: int = pydantic.Field(le=5)
    annotated: Annotated[str, pydantic.Field(pattern="^a", min_length=1)]
    text: Annotated[str, pydantic.StringConstraints(max_length=3)]
    positive: pydantic.PositiveInt
    aware: pydantic.AwareDatetime
    items: list[Annotated[int, pydantic.Field(ge=1)]]
    optional: int | None = pydantic.Field(None, le=3)


@pytest.mark.parametrize(
    ("declared", "constraints"),
    [
        (Annotated[int, msgspec.Meta(ge=1, lt=5, multiple_of=2)], {"ge": 1, "lt": 5, "multiple_of": 2}),
        (Annotated[str, msgspec.Meta(pattern="^a", min_length=1)], {"pattern": "^a", "min_length": 1}),
        (Annotated[datetime.datetime, msgspec.Meta(tz=True)], {"tz": True}),
        (Annotated[list[int], msgspec.Meta(max_length=9)], {"max_length": 9}),
        (Annotated[int, annotated_types.Interval(ge=1, lt=5)], {"ge": 1, "lt": 5}),
        (Annotated[str, annotated_types.Len(0, 5)], {"max_length": 5}),
        (Annotated[datetime.datetime, annotated_types.Timezone(None)], {"tz": False}),
        (Percent, {"ge": 0, "le": 100}),
        (Annotated[Percent, msgspec.Meta(le=50)], {"ge": 0, "le": 50}),
    ],
    ids=str,
)
def test_constraints_are_plain_data_in_the_schema(declared: Any, constraints: dict[str, Any]) -> None:
    assert schema_of(declared)["type"]["constraints"] == constraints


@pytest.mark.parametrize("other", [re.compile("a"), int, msgspec.Meta(description="a count"), "ge=5", None])
def test_other_annotations_are_not_constraints(other: Any) -> None:
    assert schema_of(Annotated[int, other])["type"] == {"kind": "int"}


def test_a_union_has_its_constraints_at_the_members_that_they_are_about() -> None:
    described = schema_of(Annotated[int | str | None, annotated_types.Ge(1)])["type"]
    assert described["members"] == [
        {"kind": "null"},
        {"kind": "int", "constraints": {"ge": 1}},
        {"kind": "str"},
    ]


def test_pydantic_fields_keep_their_constraints() -> None:
    (definition,) = schema_of(Model)["definitions"].values()
    types = {field["name"]: field["type"] for field in definition["fields"]}
    assert {name: found["constraints"] for name, found in types.items() if "constraints" in found} == {
        "field": {"le": 5},
        "annotated": {"min_length": 1, "pattern": "^a"},
        "text": {"max_length": 3},
        "positive": {"gt": 0},
        "aware": {"tz": True},
    }
    assert types["items"]["items"]["constraints"] == {"ge": 1}
    assert types["optional"]["members"][1]["constraints"] == {"le": 3}


def meta(kind: Any = int, **constraints: Any) -> Any:
    return Annotated[kind, msgspec.Meta(**constraints)]


@pytest.mark.parametrize(
    ("looser", "tighter"),
    [
        (int, meta(ge=0)),
        (meta(le=10), meta(le=9)),
        (meta(le=10), meta(lt=10)),
        (meta(ge=0), meta(gt=0)),
        (meta(float, gt=0), meta(float, ge=0.5)),
        (meta(multiple_of=2), meta(multiple_of=4)),
        (meta(str, min_length=1), meta(str, min_length=2)),
        (str, meta(str, pattern="^a")),
        (meta(list[int], max_length=5), meta(list[int], max_length=4)),
        (datetime.datetime, meta(datetime.datetime, tz=True)),
    ],
    ids=str,
)
def test_a_tighter_constraint_breaks_and_a_looser_one_warns(looser: Any, tighter: Any) -> None:
    (change,) = compare(schema_of(looser), schema_of(tighter))
    assert (change.kind, change.breaking, change.warning) == ("constraint changed", True, False)
    assert "the new version refuses values that the old one may send" in change.message
    (change,) = compare(schema_of(tighter), schema_of(looser))
    assert (change.kind, change.breaking, change.warning) == ("constraint changed", False, True)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (meta(gt=0), meta(ge=1)),
        (meta(lt=5), meta(le=4)),
        (meta(ge=1), pydantic.PositiveInt),
        (meta(str, pattern="^a"), Annotated[str, pydantic.StringConstraints(pattern="^a")]),
    ],
    ids=str,
)
def test_the_same_constraint_written_otherwise_is_no_change(one: Any, other: Any) -> None:
    assert compare(schema_of(one), schema_of(other)) == []


def test_older_schemas_are_compared_without_constraints() -> None:
    @service("S")
    class Constrained:
        async def m(self, count: Annotated[int, msgspec.Meta(le=5)]) -> None: ...

    now = service_schema(spec_of(Constrained))
    before = {name: part for name, part in now.items() if name != "constrained"}
    method = before["methods"]["m"]
    parameter = {**method["parameters"][0], "type": {"kind": "int"}}
    before["methods"] = {"m": {**method, "parameters": [parameter]}}
    assert compare(before, now) == compare(now, before) == []
