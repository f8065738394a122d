"""Only the fields of the declared type are sent, regardless of the value's actual class."""

import collections
import dataclasses
import datetime
import types
from decimal import Decimal
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

import msgspec
import pydantic
import pytest

from rpcfw._core.codec import MessageError, plan_of, plan_of_arguments, plan_of_items
from rpcfw._core.codec.send.msgpack import Reducer
from rpcfw._core.interface import REQUIRED

SECRET = "$argon2$"


@dataclasses.dataclass
class User:
    name: str


@dataclasses.dataclass
class UserRow(User):
    password: str = SECRET


@dataclasses.dataclass(slots=True)
class Slotted:
    name: str


@dataclasses.dataclass(slots=True)
class SlottedRow(Slotted):
    password: str = SECRET


class Struct(msgspec.Struct):
    name: str


class StructRow(Struct):
    password: str = SECRET


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    name: str
    full_name: str | msgspec.UnsetType = msgspec.UNSET


class TaggedRow(Tagged):
    password: str = SECRET


class Row(msgspec.Struct, array_like=True):
    name: str


class RowRow(Row):
    password: str = SECRET


class Model(pydantic.BaseModel):
    name: str


class ModelRow(Model):
    password: str = SECRET


class Entry(TypedDict):
    name: str
    note: NotRequired[str]


PAIRS = [
    (User, UserRow("ada"), User("ada")),
    (Slotted, SlottedRow("ada"), Slotted("ada")),
    (Struct, StructRow("ada"), Struct("ada")),
    (Tagged, TaggedRow("ada"), Tagged("ada")),
    (Row, RowRow("ada"), Row("ada")),
    (Model, ModelRow(name="ada"), Model(name="ada")),
    (Entry, {"name": "ada", "password": SECRET}, {"name": "ada"}),
    (User, {"name": "ada", "password": SECRET}, User("ada")),
    (Model, UserRow("ada"), Model(name="ada")),
    (User, ModelRow(name="ada"), User("ada")),
]


def sent(encoded: Any) -> bytes:
    return encoded if isinstance(encoded, bytes) else b"".join(encoded)


@pytest.mark.parametrize(
    ("declared", "row", "expected"), PAIRS, ids=lambda value: getattr(value, "__name__", "")
)
def test_a_row_sends_only_the_declared_fields_in_any_position(declared, row, expected):
    places = [
        (declared, row, expected),
        (declared | None, row, expected),
        (declared | int, row, expected),
        (list[declared], [expected, row], [expected, expected]),
        (tuple[declared, ...], (row,), (expected,)),
        (tuple[int, declared], (1, row), (1, expected)),
        (dict[str, declared], {"a": row}, {"a": expected}),
        (dict[str, list[declared | None]], {"a": [None, row]}, {"a": [None, expected]}),
    ]
    for hint, value, arrives in places:
        data = sent(plan_of(hint).encode(value))
        assert SECRET.encode() not in data, hint
        assert plan_of(hint).decode(data) == arrives, hint
    items = plan_of_items(declared)
    assert SECRET.encode() not in sent(items.encode(row))
    arguments = plan_of_arguments("call", [("count", int, REQUIRED), ("user", declared, REQUIRED)], REQUIRED)
    data = sent(arguments.encode((1, row)))
    assert SECRET.encode() not in data
    assert arguments.decode(data) == (1, expected)


@dataclasses.dataclass
class Team:
    lead: User
    members: list[Model]
    by_role: dict[str, Slotted] = dataclasses.field(default_factory=dict)
    parent: "Team | None" = None


class Club(pydantic.BaseModel):
    teams: list[Team]
    owner: User


def test_a_row_deep_inside_sends_the_declared_fields():
    inner = Team(UserRow("a"), [ModelRow(name="b")], {"c": SlottedRow("d")})
    club = Club.model_construct(teams=[Team(User("e"), [], parent=inner)], owner=UserRow("f"))
    data = sent(plan_of(Club).encode(club))
    assert SECRET.encode() not in data
    arrived = plan_of(Club).decode(data)
    assert arrived.teams[0].parent == Team(User("a"), [Model(name="b")], {"c": Slotted("d")})
    assert arrived.owner == User("f")


class Cat(msgspec.Struct, tag="cat"):
    name: str


class Dog(msgspec.Struct, tag="dog"):
    name: str


class Puppy(Dog):
    password: str = SECRET


def test_a_subclass_of_a_member_of_a_union_arrives_as_that_member():
    plan = plan_of(Cat | Dog)
    assert plan.decode(sent(plan.encode(Puppy("Rex")))) == Dog("Rex")
    assert plan.decode(sent(plan.encode({"type": "cat", "name": "Tom", "password": SECRET}))) == Cat("Tom")


class Point(NamedTuple):
    x: int
    y: int


def test_a_tuple_of_another_length_is_rejected_before_it_is_sent():
    with pytest.raises(MessageError, match=r"^\[1\]: expected Point with 2 values, got tuple of length 3$"):
        plan_of(list[Point]).encode([Point(1, 2), (1, 2, SECRET)])


def test_any_takes_everything():
    assert msgspec.msgpack.decode(sent(plan_of(Any).encode(UserRow("ada")))) == {
        "name": "ada",
        "password": SECRET,
    }


@pytest.mark.parametrize("value", [{"a": [1]}, {"name": "ada"}, [{"a": 1}], "text", None], ids=str)
def test_a_union_with_any_takes_everything(value):
    assert msgspec.msgpack.decode(sent(plan_of(Any | None).encode(value))) == value


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"
    coins: int = 9


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    digits: int = 4


class Named(pydantic.RootModel[dict[str, Model] | None]):
    pass


@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (Cash | Card, {"digits": 3, "owner": SECRET}, Card(digits=3)),
        (Cash | Card, {}, Cash()),
        (Named | None, {"a": {"name": "ada"}}, Named({"a": Model(name="ada")})),
    ],
    ids=str,
)
def test_a_dict_arrives_as_the_member_of_a_union_that_it_fits(declared, value, expected):
    plan = plan_of(declared)
    assert plan.decode(plan.encode(value)) == expected


class Open(pydantic.BaseModel, extra="allow"):
    name: str


def test_a_dict_for_a_model_that_allows_more_keeps_it():
    plan = plan_of(Open)
    assert plan.decode(plan.encode({"name": "ada", "age": 36})) == Open(name="ada", age=36)


class Short(pydantic.BaseModel):
    name: str

    @pydantic.model_serializer
    def write(self):
        return self.name

    @pydantic.model_validator(mode="before")
    @classmethod
    def read(cls, value):
        return {"name": value} if isinstance(value, str) else value


class ShortRow(Short):
    password: str = SECRET


class Crew(pydantic.BaseModel):
    captain: Model
    sailors: list[Model]

    @pydantic.field_serializer("sailors")
    def write(self, sailors):
        return {sailor.name: True for sailor in sailors}

    @pydantic.field_validator("sailors", mode="before")
    @classmethod
    def read(cls, sailors):
        return [Model(name=name) for name in sailors] if isinstance(sailors, dict) else sailors


@pytest.mark.parametrize(
    ("declared", "row", "expected"),
    [
        (Short, ShortRow(name="ada"), Short(name="ada")),
        (
            Crew,
            Crew(captain=ModelRow(name="ada"), sailors=[Model(name="b")]),
            Crew(captain=Model(name="ada"), sailors=[Model(name="b")]),
        ),
    ],
    ids=["model", "field"],
)
def test_a_row_in_a_model_whose_serializer_gives_it_another_form_arrives(declared, row, expected):
    plan = plan_of(declared)
    data = sent(plan.encode(row))
    assert SECRET.encode() not in data
    assert plan.decode(data) == expected


class Placed(msgspec.Struct, array_like=True, tag="placed"):
    count: int | msgspec.UnsetType = msgspec.UNSET
    total: int | None = None
    user: Struct | None = None


def test_a_list_arrives_as_the_struct_that_travels_as_one():
    plan = plan_of(Placed)
    assert plan.decode(plan.encode(["placed", 1, None, StructRow("ada")])) == Placed(1, None, Struct("ada"))
    with pytest.raises(MessageError):
        plan.encode(["other", 1])


def test_a_field_without_a_value_does_not_move_those_after_it():
    with pytest.raises(NotImplementedError, match="UnsetType"):
        plan_of(Placed).encode(Placed(total=3, user=StructRow("ada")))


class Lines(pydantic.BaseModel):
    lines: list[Model]


def test_a_field_that_was_left_out_is_named():
    plan = plan_of(Lines)
    with pytest.raises(pydantic.ValidationError, match="lines"):
        plan.decode(sent(plan.encode(Lines.model_construct())))


class Stranger:
    def __repr__(self):
        return "<a stranger>"


@pytest.mark.parametrize(
    ("declared", "value", "reason"),
    [
        (User, None, "the value: expected `User`, got `null`"),
        (str, None, "the value: expected `str`, got `null`"),
        (list[User], None, "the value: expected `array`, got `null`"),
        (int, "three", "the value: expected `int`, got `str`"),
        (User, {"names": 1}, "the value: object missing required field `name`"),
        (Model, {}, "name: Field required"),
        (list[User], {"a": UserRow("ada")}, "the value: expected a list, got dict"),
        (dict[str, User], [UserRow("ada")], "the value: expected a dict, got list"),
        (tuple[User, int], (UserRow("ada"), 1, 2), "the value: expected 2 values, got tuple of length 3"),
        (User, Stranger(), "the value: expected User, got Stranger"),
    ],
    ids=str,
)
def test_a_result_of_another_type_is_rejected_where_it_is_made(declared, value, reason):
    plan = plan_of(declared)
    with pytest.raises(MessageError) as caught:
        plan.encode(value)
    assert caught.value.summary.replace("`None`", "`null`").startswith(reason)
    assert SECRET not in caught.value.summary


class Text(str):
    __slots__ = ()


class Number(int):
    pass


class Real(float):
    pass


class Moment(datetime.datetime):
    """As a library makes it that freezes time."""


class Day(datetime.date):
    pass


class Price(Decimal):
    pass


class Lazy:
    """As a web framework translates: text that is made when it is needed, with the methods of one."""

    def __str__(self):
        return "hallo"

    casefold = encode = str.casefold


class OfArrays:
    """A scalar or an array, as numpy has them."""

    dtype = types.SimpleNamespace(kind="i")

    def __init__(self, value):
        self.value = value

    def tolist(self):
        return self.value


STANDING_FOR = [
    (str, Text("a"), "a"),
    (int, Number(5), 5),
    (float, Real(0.5), 0.5),
    (bytes, type("Binary", (bytes,), {})(b"x"), b"x"),
    (datetime.datetime, Moment(2026, 1, 2, 3, 4, 5, 6), datetime.datetime(2026, 1, 2, 3, 4, 5, 6)),
    (
        datetime.datetime,
        Moment(2026, 1, 2, tzinfo=datetime.UTC),
        datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
    ),
    (datetime.date, Day(2026, 1, 2), datetime.date(2026, 1, 2)),
    (Decimal, Price("1.50"), Decimal("1.50")),
    (str, Lazy(), "hallo"),
    (str, collections.UserString("a"), "a"),
    (int, OfArrays(5), 5),
    (list[float], OfArrays([0.5, 1.5]), [0.5, 1.5]),
    (list[int], collections.deque([1, 2]), [1, 2]),
    (list[int], range(3), [0, 1, 2]),
    (list[str], {"a": 1}.keys(), ["a"]),
    (list[int], {"a": 1}.values(), [1]),
    (dict[str, int], types.MappingProxyType({"a": 1}), {"a": 1}),
    (dict[str, int], collections.ChainMap({"a": 1}, {"b": 2}), {"a": 1, "b": 2}),
    (dict[str, User], types.MappingProxyType({"a": UserRow("ada")}), {"a": User("ada")}),
    (list[User], collections.deque([UserRow("ada")]), [User("ada")]),
]


@pytest.mark.parametrize(("declared", "value", "expected"), STANDING_FOR, ids=lambda value: str(value)[:40])
def test_a_substitute_for_a_built_in_value_arrives_as_the_built_in_type(declared, value, expected):
    @dataclasses.dataclass
    class Holder:
        inside: declared

    plan = plan_of(declared)
    arrived = plan.decode(sent(plan.encode(value)))
    assert (type(arrived), arrived) == (type(expected), expected)
    plan = plan_of(Holder)
    assert plan.decode(sent(plan.encode(Holder(value)))).inside == expected


class Account(pydantic.BaseModel):
    """Fields that pydantic writes, beside those that msgpack has a form for."""

    name: str
    site: pydantic.HttpUrl
    pin: pydantic.SecretStr
    token: pydantic.SecretStr
    kind: Literal["a"] = "a"

    @pydantic.field_serializer("token", when_used="json")
    def reveal(self, token):
        return token.get_secret_value()


def test_a_secret_is_sent_only_if_the_model_allows_it():
    account = Account(name="ada", site="https://localhost/a", pin="1234", token="t-1")
    data = sent(plan_of(Account).encode(account))
    assert b"1234" not in data
    arrived = plan_of(Account).decode(data)
    assert (str(arrived.site), arrived.token.get_secret_value()) == ("https://localhost/a", "t-1")


def test_a_datetime_that_utc_has_no_year_for_is_named():
    late = datetime.datetime(9999, 12, 31, 23, tzinfo=datetime.timezone(datetime.timedelta(hours=-5)))
    plan = plan_of(datetime.datetime)
    with pytest.raises(OverflowError) as caught:
        plan.encode(late)
    assert "the year must be between 1 and 9999 after conversion to UTC" in str(
        plan.encoding_error(caught.value, late)
    )


def test_values_of_the_declared_classes_are_not_copied_or_read_back(monkeypatch):
    """The common case costs only a class check."""
    plan = plan_of(Team)
    monkeypatch.setattr(Reducer, "always", lambda *given: pytest.fail("reduced"))
    plan.encode(Team(User("a"), [Model(name="b")], {"c": Slotted("d")}, Team(User("e"), [])))
    plan_of(list[str]).encode(["a"])
    plan_of(float).encode(1)
    plan_of(User | None).encode(None)


@dataclasses.dataclass
class Link:
    number: int
    next: "Link | None" = None


def test_deep_values_take_no_more_of_the_stack_than_their_levels():
    chain = None
    for number in range(600):
        chain = Link(number, chain)
    plan = plan_of(Link)
    assert plan.encode(chain) == msgspec.msgpack.encode(chain)
