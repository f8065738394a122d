"""Rules in Annotated that are not msgspec's hold outside pydantic models too."""

import dataclasses
from typing import Annotated, Any, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import annotated_types
import msgspec
import pydantic
import pytest

from rpcfw._core.codec import encode_value, plan_of, plan_of_arguments
from rpcfw._core.codec.common.functions import same
from rpcfw._core.codec.receive.targets import target_of
from rpcfw._core.interface import REQUIRED
from rpcfw._core.tree import node_of

Amount = Annotated[int, pydantic.Field(ge=1, le=100)]
Even = Annotated[int, annotated_types.MultipleOf(2)]
Name = Annotated[str, pydantic.AfterValidator(str.strip), pydantic.StringConstraints(min_length=1)]
Count = NewType("Count", Annotated[int, annotated_types.Gt(0)])


@dataclasses.dataclass(frozen=True)
class Line:
    sku: Name
    amount: Amount = 1


class Basket(msgspec.Struct, frozen=True, rename="camel"):
    all_lines: list[Line]
    total_even: Even = 0
    limit: Amount | msgspec.UnsetType = msgspec.UNSET


@dataclasses.dataclass
class Described:
    note: Annotated[str, pydantic.Field(description="free text"), "for people"] = ""


class Pair(NamedTuple):
    low: Annotated[int, annotated_types.Ge(0)]


T = TypeVar("T")


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


@dataclasses.dataclass
class Boxes:
    any_number: Box[int]
    positive: Box[Count]
    again: Box[int]


class Terms(TypedDict):
    days: NotRequired[Even]
    basket: Basket


def refusal(declared, value):
    plan, data = plan_of(declared), encode_value(value)
    with pytest.raises(Exception) as caught:  # noqa: PT011  # the plan says what it means
        plan.decode(data)
    return str(plan.decoding_error(caught.value, data))


@pytest.mark.parametrize(
    ("declared", "value", "reason"),
    [
        (Amount, 0, "the value: Input should be greater than or equal to 1, got 0"),
        (list[Amount], [1, 101], "[1]: Input should be less than or equal to 100, got 101"),
        (dict[str, Even] | None, {"a": 3}, "['a']: Input should be a multiple of 2, got 3"),
        (Count, 0, "the value: Input should be greater than 0, got 0"),
        (Line, {"sku": "a", "amount": 0}, "amount: Input should be greater than or equal to 1, got 0"),
        (
            Basket,
            {"allLines": [{"sku": "a"}, {"sku": ""}]},
            "allLines[1].sku: Value should have at least 1 item",
        ),
        (Basket, {"allLines": [], "totalEven": 3}, "totalEven: Input should be a multiple of 2, got 3"),
        (list[Pair], [[1], [-1]], "[1]"),
        (
            Boxes,
            {"any_number": {"content": -1}, "positive": {"content": -2}, "again": {"content": -3}},
            "positive.content: Input should be greater than 0, got -2",
        ),
        (Terms, {"days": 3, "basket": {"allLines": []}}, "['days']: Input should be a multiple of 2, got 3"),
        (
            list[Terms],
            [{"basket": {"allLines": [], "totalEven": 3}}],
            "[0]['basket'].totalEven: Input should be a multiple of 2, got 3",
        ),
    ],
    ids=str,
)
def test_a_value_that_breaks_a_rule_is_rejected_by_its_path(declared, value, reason):
    assert refusal(declared, value).startswith(reason)


def test_arguments_are_checked_and_named():
    plan = plan_of_arguments("call", [("first", Amount, REQUIRED), ("line", Line, REQUIRED)], REQUIRED)
    data = encode_value({"first": 0, "line": {"sku": "a"}})
    with pytest.raises(ValueError, match="first") as caught:
        plan.decode(data)
    assert str(plan.decoding_error(caught.value, data)).startswith("first: Input should be greater")
    assert plan.decode(encode_value({"first": 1, "line": {"sku": " a "}})) == (1, Line("a"))


def test_a_validator_may_change_the_value_of_a_frozen_field():
    arrived = plan_of(Basket).decode(encode_value({"allLines": [{"sku": " a "}]}))
    assert arrived == Basket([Line("a")])


@pytest.mark.parametrize(
    "declared", [Described, list[Described], int, Annotated[int, msgspec.Meta(ge=1)], Any]
)
def test_types_without_such_rules_are_left_to_msgspec_alone(declared):
    assert target_of(node_of(declared)) == (declared, same)


def test_uses_of_a_generic_class_have_the_rules_of_their_own_arguments():
    boxes = Boxes(Box(-1), Box(1), Box(-1))
    plan = plan_of(Boxes)
    assert plan.decode(plan.encode(boxes)) == boxes


def test_a_typed_dict_with_rules_may_hold_structs():
    terms = Terms(days=2, basket=Basket([Line("tea")]))
    plan = plan_of(Terms)
    assert plan.decode(plan.encode(terms)) == terms


class Unread(list[int]):
    def __iter__(self):
        pytest.fail("walked")


def test_a_list_without_rules_is_not_walked_for_those_of_its_neighbours():
    @dataclasses.dataclass
    class Series:
        values: list[int]
        count: Count

    copy, finish = target_of(node_of(Series))
    decoded = object.__new__(copy)
    decoded.values, decoded.count = Unread(), 1
    assert finish(decoded).count == 1


def test_a_rule_that_cannot_be_applied_is_reported():
    assert refusal(Annotated[int, pydantic.Field(min_length=3)], 5).startswith(
        "the value: a validator failed with TypeError: Unable to apply constraint 'min_length'"
    )
    with pytest.raises(
        TypeError, match=r"failed to build a validator for the constraints of .*: .*regex parse error"
    ):
        plan_of(Annotated[str, pydantic.Field(pattern="(")])
