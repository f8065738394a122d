"""A dict or another object in place of the declared type has the same result on every protocol."""

import dataclasses
import datetime
import functools
import typing
import warnings
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar, Generic, NamedTuple, TypeVar

import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from pydantic import BaseModel
from typing_extensions import TypedDict

from rpcfw._core.codec import MessageError, json_encoder, plan_of
from rpcfw._core.codec.send.conform import instance_maker
from rpcfw._core.result_copy import decode_copy, encode_copy
from rpcfw._core.tree import node_of
from tests.protocols.amplifiers import NumericExtras
from tests.values.test_known_values import serving


class User(BaseModel):
    name: str
    role: str = "guest"


class Range(NamedTuple):
    low: int = 0
    high: int = 100


T = TypeVar("T")
Upper = Annotated[str, pydantic.AfterValidator(str.upper)]


class Box(BaseModel, Generic[T]):
    data: T


class Post(BaseModel, from_attributes=True):
    author: User


class Theme(BaseModel, from_attributes=True):
    data: str = "light"

    @pydantic.model_validator(mode="before")
    @classmethod
    def clean(cls, data):
        return without_blanks(data)


def without_blanks(data):
    return {key: value for key, value in data.items() if value}


class Dotted(dict):
    __getattr__ = dict.get


def as_day(value):
    return value.strftime("%d.%m.") if isinstance(value, datetime.datetime) else value


def model(declared):
    return pydantic.create_model("Reply", data=declared)


def dataclass(declared):
    return dataclasses.make_dataclass("Reply", [("data", declared)])


ADA = {"name": "ada", "role": "guest"}
CASES = [
    *(
        (holder(list[item]), {"data": [User(name="ada")]}, {"data": [ADA]})
        for holder in (model, dataclass)
        for item in (dict, dict[str, str], dict[str, Any])
    ),
    (list[dict], [User(name="ada")], [ADA]),
    *(
        (
            dataclass(Annotated[inner, note(without_blanks)] | None),
            {"data": {"a": 1, "b": 0}},
            {"data": {"a": 1}},
        )
        for inner, note in (
            (dict[str, Any], pydantic.AfterValidator),
            (dict[str, Any], pydantic.BeforeValidator),
            (Any, pydantic.AfterValidator),
        )
    ),
    (Box[Upper], Box(data="a"), {"data": "A"}),
    (TypedDict("Card", {"data": Upper}), {"id": 1, "data": "a"}, {"data": "A"}),
    (pydantic.create_model("Open", __config__={"extra": "allow"}), {"a": np.int64(1)}, {"a": 1}),
    (Box[list[float]], Box(data=[Decimal("1.5")]), {"data": [1.5]}),
    (model(Post), {"data": SimpleNamespace(author=SimpleNamespace(**ADA))}, {"data": {"author": ADA}}),
    (Theme, {"data": None}, {"data": "light"}),
    (Theme, dataclass(str)(""), {"data": "light"}),
    (model(typing.Dict), {"data": {"a": np.int64(1)}}, {"data": {"a": 1}}),  # noqa: UP006  # the old alias
    (User, Dotted(ADA), ADA),
    (model(Range), {"data": {"high": 5}}, {"data": [0, 5]}),
    (
        model(Annotated[str, pydantic.BeforeValidator(as_day)]),
        {"data": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)},
        {"data": "02.01."},
    ),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("declared", "result", "expected"), CASES)
async def test_every_caller_receives_the_converted_value(declared, result, expected):
    async with serving(declared, result) as (stubs, web, _):
        assert (await web.post("/Values/give")).json() == expected
        for stub in stubs.values():
            assert pydantic.TypeAdapter(declared).dump_python(await stub.give(), mode="json") == expected


def test_a_computed_field_does_not_send_the_fields_of_a_subclass():
    class Linked(User):
        kind: ClassVar[str] = "user"

        @pydantic.computed_field
        def link(self) -> str:
            return self.kind

    class Row(Linked):
        kind: ClassVar[str] = "row"
        password_hash: str

    class Team(BaseModel):
        users: list[Linked]

        @pydantic.computed_field
        @functools.cached_property
        def by_name(self) -> dict:
            return {user.name: user for user in self.users}

    team = Team(users=[Row(name="ada", password_hash="x")])
    assert team.by_name
    assert b"password" not in json_encoder(Team)(team)


@pytest.mark.parametrize("text", ["1.234", "0.00005"])
def test_a_deprecated_validator_receives_a_number_whatever_the_other_numbers_are(text):
    with warnings.catch_warnings(action="ignore"):

        class Price(BaseModel):
            amount: Decimal
            weight: float
            rounded = pydantic.validator("amount", pre=True)(lambda value: round(value, 5))

    assert plan_of(Price).json_decoder()(f'{{"amount": {text}, "weight": 2.0}}'.encode()).amount == Decimal(
        text
    )


def test_a_copy_that_a_validator_would_change_is_rejected():
    photo = model(Annotated[str, pydantic.AfterValidator(lambda name: f"/media/{name}")])
    with pytest.raises(MessageError, match="validating a copy of the result changes data"):
        decode_copy(photo, encode_copy(photo, {"data": "a"}))


def test_a_validator_that_leaves_its_output_unchanged_allows_a_copy():
    photo = model(Annotated[str, pydantic.AfterValidator(str.upper)])
    assert decode_copy(photo, encode_copy(photo, {"data": "a"})).data == "A"


def test_checking_a_copy_does_not_use_up_its_iterable():
    class Page(BaseModel):
        title: Annotated[str, pydantic.AfterValidator(str.upper)]
        ids: typing.Iterable[int] = pydantic.Field(exclude=True)

    assert [*decode_copy(Page, encode_copy(Page, Page(title="a", ids=[1, 2]))).ids] == [1, 2]


def test_a_subclass_of_a_declared_os_error_is_sent():
    @dataclasses.dataclass
    class Denied(PermissionError):
        user: str

    class Banned(Denied): ...

    assert instance_maker(node_of(Denied))(Banned("ada")) == Denied("ada")


@pytest.mark.slow
def test_many_numbers_in_extra_fields_are_within_the_memory_limit():
    rows, plan = [NumericExtras(**{f"m{n}": 1.5 for n in range(20)})] * 4000, plan_of(list[NumericExtras])
    assert plan.decode(plan.encode(rows)) == rows


def test_an_invalid_value_is_rejected_with_its_path():
    limited = model(Annotated[int, pydantic.Field(default=1, le=9, alias="Data")])
    with pytest.raises(ValueError, match="less than or equal to 9"):
        instance_maker(node_of(Box[limited]))(Box(data={"Data": 10}))
    with pytest.raises(ValueError, match=r"data\[0\]\.name"):
        instance_maker(node_of(dataclass(Annotated[list[User], pydantic.AfterValidator(list)])))(
            {"data": [{"name": 1}]}
        )


@pytest.mark.parametrize("strict", [False, True])
async def test_binary_data_beside_a_url_stays_binary(strict):
    link = pydantic.create_model(
        "Link", data=tuple[bytes, tuple[pydantic.HttpUrl, ...]], __config__={"strict": strict}
    )
    value = link(data=(b"\xff", (pydantic.HttpUrl("https://example.org/"),)))
    async with serving(link, value) as (stubs, _, _):
        assert [await stub.give() for stub in stubs.values()] == [value, value]


def test_the_numbers_of_a_sqlmodel_table_keep_their_values():
    class Balance(BaseModel):
        __table__ = "balances"
        data: Decimal = Decimal("0.00")

        def __init__(self, **values):  # a table does not validate
            super().__init__()
            self.__dict__.update(values)

    assert instance_maker(node_of(model((Decimal, 0))))(Balance()).model_fields_set == {"data"}
    assert plan_of(Balance).json_decoder()(b'{"data": 1.50}').data * 2 == 3
    assert json_encoder(model((Decimal, Decimal(0))))(Balance()) == b'{"data":"0.00"}'


def test_the_unset_fields_of_nested_models_of_another_class_stay_unset():
    author = pydantic.create_model("Author", name=str, role=(str, pydantic.Field("", alias="Role")))
    patch = pydantic.create_model("Patch", data=list[author], __config__={"from_attributes": True})
    created = instance_maker(node_of(patch))(model(list[User])(data=[User(name="ada")]))
    assert created.model_dump(exclude_unset=True) == {"data": [{"name": "ada"}]}


def test_a_validator_that_moves_items_does_not_unset_their_fields():
    author = pydantic.create_model("Author", name=str, role=(str, pydantic.Field("", alias="Role")))
    moved = Annotated[list[author], pydantic.AfterValidator(lambda items: items[::-1])]
    patch = pydantic.create_model("Patch", data=moved, __config__={"from_attributes": True})
    created = instance_maker(node_of(patch))(
        model(list[User])(data=[User(name="ada"), User(name="bea", role="admin")])
    )
    assert created.data[0].model_fields_set == {"name", "role"}


def test_the_validator_of_an_array_receives_an_array():
    place = dataclass(Annotated[NDArray[np.float64], pydantic.AfterValidator(lambda array: array.round())])
    assert json_encoder(place)({"data": [1.2]}) == b'{"data":[1.0]}'


class Author(BaseModel, from_attributes=True, str_strip_whitespace=True):
    name: Upper
    role: str = pydantic.Field("", alias="Role")


class Authors(BaseModel, from_attributes=True):
    data: list[Author] = pydantic.Field(max_length=9)


def test_the_unset_fields_of_a_normalized_item_stay_unset():
    created = instance_maker(node_of(Authors))(model(list[User])(data=[User(name="ada ")]))
    assert created.model_dump(exclude_unset=True) == {"data": [{"name": "ADA"}]}


def test_an_outer_validator_that_moves_items_does_not_unset_their_fields():
    class Patch(BaseModel, from_attributes=True):
        data: Authors

        @pydantic.model_validator(mode="after")
        def reverse(self):
            self.data.data.reverse()
            return self

    users = model(list[User])(data=[User(name="ADA"), User(name="BEA", role="guest")])
    created = instance_maker(node_of(Patch))(model(type(users))(data=users))
    assert created.data.data[0].model_fields_set == {"name", "role"}


@pytest.mark.parametrize("text", ["2.0", "1e+30", "1e-07"])
def test_a_decimal_in_a_model_keeps_its_digits_after_an_outer_validator(text):
    seen = []
    record = pydantic.BeforeValidator(lambda value: seen.append(value) or value)
    price = model(tuple[Decimal, Annotated[Decimal, record], float])
    decode = plan_of(Annotated[dataclass(price), record]).json_decoder()
    received = decode(f'{{"data": {{"data": [{text}, {text}, 3.0]}}}}'.encode())
    assert repr(received.data.data) == repr((Decimal(text), Decimal(text), 3.0))
    assert seen == [{"data": {"data": [float(text), float(text), 3.0]}}, float(text)]


async def test_a_default_with_encoded_and_unset_fields_is_not_validated():
    seen, blob = [], dataclass(pydantic.Base64Bytes)

    class File(BaseModel):
        content: blob
        name: str = "file"

    class Upload(BaseModel):
        file: Annotated[File, pydantic.AfterValidator(seen.append)] = File(content=blob(b"hi"))

        @pydantic.model_serializer(mode="wrap")
        def write(self, handler):
            return handler(self)

    async with serving(Upload, Upload()) as (stubs, _, _):
        assert [await stub.give() for stub in stubs.values()] == [Upload(), Upload()]
    assert not seen
