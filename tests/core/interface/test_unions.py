"""A union is accepted if the receiver's decoder can distinguish its members."""

import dataclasses
import datetime
import decimal
import enum
import itertools
import uuid
from functools import reduce
from typing import Annotated, Any, Literal, NamedTuple, TypedDict, Union

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcfw._core.interface import Schema, schema_of
from rpcfw.errors import InterfaceError


class Color(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


@dataclasses.dataclass
class Plain:
    x: int


class Untagged(msgspec.Struct):
    x: int


class Cat(msgspec.Struct, tag="cat"):
    lives: int = 9
    friend: "Dog | Cat | None" = None


class Dog(msgspec.Struct, tag="dog"):
    enemy: Cat | None = None


class OddTag(msgspec.Struct, tag=7): ...


class OddField(msgspec.Struct, tag="odd", tag_field="sort"): ...


class Row(msgspec.Struct, array_like=True):
    x: int


class TaggedRow(msgspec.Struct, array_like=True, tag="row"):
    x: int


class OtherRow(msgspec.Struct, array_like=True, tag="other"):
    x: int


class Pair(NamedTuple):
    x: int


class Options(TypedDict):
    x: int


OF_MSGSPEC: list[Any] = [
    type(None),
    bool,
    int,
    float,
    str,
    bytes,
    datetime.datetime,
    datetime.date,
    datetime.time,
    datetime.timedelta,
    decimal.Decimal,
    uuid.UUID,
    Color,
    Level,
    Literal["a", "b"],
    Literal[1, 2],
    Literal["c", 1],
    Literal[True],
    list[int],
    set[int],
    tuple[int, str],
    dict[str, int],
    Plain,
    Untagged,
    Cat,
    Dog,
    OddTag,
    OddField,
    Row,
    TaggedRow,
    OtherRow,
    Pair,
    Options,
]


NOT_OF_PYDANTIC = [bytes, *OF_MSGSPEC[OF_MSGSPEC.index(Plain) :]]


def union_of(members: list[Any]) -> Any:
    return reduce(lambda joined, member: Union[joined, member], members)  # noqa: UP007  # a union made at run time


def msgspec_accepts(declared: Any) -> bool:
    try:
        msgspec.msgpack.Decoder(declared)
    except TypeError:
        return False
    return True


def outcome_of(declared: Any) -> str:
    try:
        schema = schema_of(declared)
    except InterfaceError:
        return "rejected"
    return "untagged" if schema["type"].get("untagged") else "accepted"


def expected_outcome(members: list[Any]) -> str:
    if msgspec_accepts(union_of(members)):
        return "accepted"
    return "rejected" if any(member in NOT_OF_PYDANTIC for member in members) else "untagged"


def test_every_pair_is_sent_without_names_exactly_when_msgspec_can_tell_it_apart() -> None:
    pairs = [list(pair) for pair in itertools.combinations(OF_MSGSPEC, 2)]
    assert [pair for pair in pairs if outcome_of(union_of(pair)) != expected_outcome(pair)] == []


@given(st.lists(st.sampled_from(OF_MSGSPEC), min_size=3, max_size=6, unique=True))
def test_any_union_is_sent_without_names_exactly_when_msgspec_can_tell_it_apart(members: list[Any]) -> None:
    assert outcome_of(union_of(members)) == expected_outcome(members)


@given(st.permutations([int, float, bool, type(None), str, list[int], Cat, Dog]), st.integers(1, 8))
def test_the_order_in_which_a_union_is_written_is_not_seen(members: list[Any], count: int) -> None:
    written, sorted_ = union_of(members[:count]), union_of(sorted(members[:count], key=str))
    assert schema_of(written)["type"] == schema_of(sorted_)["type"]


def test_tagged_structs_name_their_discriminator_field() -> None:
    schema = schema_of(Dog | Cat | None)
    assert schema["type"]["discriminator"] == "type"
    assert [member.get("name", "").rpartition(".")[2] for member in schema["type"]["members"]] == [
        "",
        "Cat",
        "Dog",
    ]
    assert [definition["tag"] for definition in schema["definitions"].values()] == [
        {"field": "type", "value": "dog"},
        {"field": "type", "value": "cat"},
    ]


class Card(pydantic.BaseModel):
    kind: Literal["card"]
    number: str
    instead: "Card | Cash | None" = None


class Cash(pydantic.BaseModel):
    kind: Literal["cash", "coins"] = "cash"


class Cheque(pydantic.BaseModel):
    kind: Literal["cash"]


class Voucher(pydantic.BaseModel):
    code: str


class Payment(pydantic.BaseModel):
    by: Annotated[Cash | Card, pydantic.Field(discriminator="kind")]


def test_models_are_distinguished_by_a_literal_field_of_each() -> None:
    schema = schema_of(Payment)
    by: Schema = schema["definitions"][f"{__name__}.Payment"]["fields"][0]["type"]
    assert by["discriminator"] == "kind"
    assert [member["name"] for member in by["members"]] == [f"{__name__}.Card", f"{__name__}.Cash"]
    assert schema_of(Card | Cash)["type"]["discriminator"] == "kind"


@pytest.mark.parametrize("declared", [Card | Plain, Card | Cat], ids=str)
def test_a_model_and_another_kind_of_class_cannot_be_distinguished(declared: Any) -> None:
    with pytest.raises(
        InterfaceError, match=r"are ambiguous because they are all encoded as maps; use tagged"
    ):
        schema_of(declared)


def test_an_ambiguous_union_is_reported_with_its_path() -> None:
    class Order(msgspec.Struct):
        prices: list[str | bytes]

    with pytest.raises(InterfaceError) as caught:
        schema_of(Order)
    assert str(caught.value) == (
        "Order.prices[]: the union members str and bytes are ambiguous because they are all encoded as text; "
        "keep only one of them, or use a separate field for each"
    )
