"""Which changes of a type count as a rename of a stored field."""

import collections
import dataclasses
import uuid
from typing import Annotated, Any, Literal, NamedTuple, NotRequired

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from rpcfw._core.codec import plan_of
from rpcfw._core.renames import field_lists, find_renames

STORED = {"sku": "tea", "count": 5}


def renames(declared, stored, written_with=()):
    data = stored if isinstance(stored, bytes) else msgspec.msgpack.encode(stored)
    plan_of(declared).decode_stored(data)
    return [(each.old, each.new) for each in find_renames(declared, data, written_with)]


def model(**defaults):
    return pydantic.create_model("Line", **{name: (type(each), each) for name, each in defaults.items()})


def dataclass(**defaults):
    fields = [(name, type(each), each) for name, each in defaults.items()]
    return dataclasses.make_dataclass("Line", fields, frozen=True)


def struct(**defaults):
    return msgspec.defstruct("Line", [(name, type(each), each) for name, each in defaults.items()])


def carry(data):
    return {**data, "units": data["count"]} if "count" in data else data


@pytest.mark.parametrize("make", [model, dataclass, struct])
def test_only_a_dropped_and_a_gained_field_together_are_a_rename(make):
    assert renames(make(sku="", units=1), STORED) == [("count", "units")]
    assert renames(make(sku="", units=""), STORED) == [("count", "units")]
    assert renames(make(sku="", count=1, note=""), STORED) == []
    assert renames(make(count=1), STORED) == []


@pytest.mark.parametrize(
    ("value", "declared", "default", "is_lost"),
    [
        (1, int, 1, False),
        (None, int, 1, False),
        ("", int, 1, False),
        ([], str, "a", False),
        (0, int, 1, True),
        (0, int | None, None, True),
        (None, int | None, 10, True),
    ],
)
def test_a_field_without_a_value_to_lose_is_no_rename(value, declared, default, is_lost):
    cls = dataclasses.make_dataclass("Line", [("units", declared, default)])
    assert bool(renames(cls, {"count": value})) == is_lost


LINE = dataclass(sku="", units=1)


class Pair(NamedTuple):
    number: int
    line: LINE


class Row(TypedDict):
    line: LINE


class Tagged(msgspec.Struct, tag=True, array_like=True):
    line: LINE


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    units: int = 1


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    count: int = 1


class Kennel(pydantic.BaseModel):
    pets: collections.deque[Cat | Dog]


@pytest.mark.parametrize(
    ("declared", "stored"),
    [
        (list[LINE | None], [None, STORED]),
        (dict[int, list[LINE]], {1: [], 2: [STORED]}),
        (dict[LINE, int], b"\x81" + msgspec.msgpack.encode(STORED) + b"\x01"),
        (frozenset[LINE], [STORED]),
        (tuple[int, LINE], [1, STORED]),
        (Pair, [1, STORED]),
        (Row, {"line": STORED}),
        (Tagged, ["Tagged", STORED]),
        (pydantic.RootModel[list[LINE]], [STORED]),
        (pydantic.Secret[LINE], STORED),
        (LINE | list[int] | str, STORED),
        (LINE | dict[str, int], {"$member": "Line", "$value": STORED}),
        (list[Cat | Dog], [{"kind": "dog", "count": 5}, {"kind": "cat", "count": 5}]),
        (Kennel, {"pets": [{"kind": "cat", "count": 5}]}),
    ],
)
def test_a_rename_is_found_at_any_depth(declared, stored):
    assert renames(declared, stored) == [("count", "units")]


def test_the_keys_of_a_dict_and_of_another_member_are_not_fields():
    assert renames(tuple[dict[str, Any], Any, LINE], [STORED, STORED, {"sku": "", "units": 2}]) == []
    assert renames(list[Cat | Dog], [{"kind": "dog", "count": 5}, {"kind": "cat", "units": 5}]) == []


@dataclasses.dataclass
class Chain:
    next: "Chain | None"
    units: int = 1


def test_deep_data_is_searched():
    stored = {"next": None, "count": 5}
    for _ in range(400):
        stored = {"next": stored, "units": 1}
    assert renames(Chain, stored) == [("count", "units")]


def test_a_validator_that_carries_the_value_is_no_rename():
    class Carried(model(sku="", units=1, note="")):
        _carry = pydantic.model_validator(mode="before")(carry)

    class Converted(model(sku="", is_many=True)):
        _convert = pydantic.model_validator(mode="before")(lambda data: {"is_many": data["count"] > 1})

    class Order(pydantic.BaseModel):
        lines: list[LINE]
        _carry = pydantic.field_validator("lines", mode="before")(lambda lines: [*map(carry, lines)])

    @pydantic.dataclasses.dataclass
    class Generated:
        sku: str
        units: int = pydantic.Field(default_factory=lambda: uuid.uuid4().int)
        _carry = pydantic.model_validator(mode="before")(carry)

    for declared in (
        Carried,
        Converted,
        Generated,
        Annotated[model(sku="", units=1), pydantic.BeforeValidator(carry)],
    ):
        assert renames(list[declared], [STORED]) == []
    assert renames(Order, {"lines": [STORED, {"sku": "", "count": 1}]}) == []


def test_a_validator_or_an_alias_that_does_not_carry_the_value_is_a_rename():
    class Half(model(sku="", units=1, cents=0)):
        _carry = pydantic.model_validator(mode="before")(carry)

    class Normalized(model(sku="", units=1)):
        def model_post_init(self, context):
            self.units = abs(self.units)

    class Aliased(model(sku="")):
        units: int = pydantic.Field(1, alias="count")

    assert renames(Half, STORED | {"price": 7}) == [("price", "cents")]
    assert renames(Normalized, STORED) == renames(Aliased, STORED) == [("count", "units")]


def test_a_struct_can_keep_the_stored_name():
    class Line(msgspec.Struct):
        sku: str
        units: int = msgspec.field(default=1, name="count")

    assert renames(Line, STORED) == []


def test_a_key_that_a_serializer_adds_is_not_a_dropped_field():
    class Line(model(sku="", units=1)):
        @pydantic.model_serializer(mode="wrap")
        def for_old_callers(self, handler):
            return {**handler(self), "label": "line", "count": self.units}

    assert renames(Line, {"sku": "tea", "label": "line"}) == []
    assert renames(Line, STORED) == [("count", "units")]


class Sparse(msgspec.Struct, omit_defaults=True):
    sku: str
    units: int = 1


class Partial(TypedDict):
    sku: str
    units: NotRequired[int]


@pytest.mark.parametrize("declared", [Sparse, Partial])
def test_a_field_that_the_writer_has_omitted_is_not_gained(declared):
    assert renames(declared, STORED, [{"sku", "count", "units"}]) == []
    assert renames(declared, STORED, [{"sku", "count"}]) == [("count", "units")]
    # If the writer's class is unknown, the type of the value decides.
    assert renames(declared, STORED) == [("count", "units")]
    assert renames(declared, {"sku": "tea", "note": "gift"}) == []


def test_a_dataclass_may_have_omitted_a_field_but_another_class_does_not_count():
    other = dataclass(sku="", count=1, units=1)
    both = {"sku", "count", "units"}
    assert renames(LINE, STORED, [both]) == []
    assert renames(tuple[LINE, other | None], [STORED, None], [{"sku", "count"}, both]) == [
        ("count", "units")
    ]


def test_an_extra_field_is_only_renamed_if_it_was_declared():
    class Line(model(sku="", units=1), extra="allow"): ...

    assert renames(Line, STORED) == renames(Line, STORED, [{"sku"}]) == []
    assert renames(Line, STORED, [{"sku", "count"}]) == [("count", "units")]


def test_an_excluded_field_is_never_gained():
    class Line(model(sku="")):
        units: int = pydantic.Field(1, exclude=True)

    assert renames(Line, STORED) == renames(Line, STORED, [{"sku", "count"}]) == []


def test_field_lists_cover_every_class():
    assert field_lists(dict[str, int]) == []
    assert field_lists(list[Cat | Dog]) == [["kind", "units"], ["count", "kind"]]
