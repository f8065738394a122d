"""Converting a list of rows in one step gives the same results and errors as converting each row."""

import collections
import dataclasses
import json
import types
import uuid
from decimal import Decimal
from typing import Annotated, NamedTuple

import pydantic
import pytest
import sqlmodel
from pydantic import BaseModel, Field

from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.codec.send.rows import rows_converter
from rpcfw._core.tree import node_of

ID = uuid.UUID(int=7)
Row = type("Row", (types.SimpleNamespace,), {})


class User(BaseModel, from_attributes=True):
    name: str
    credit: Decimal = Decimal(0)


class StoredUser(User):
    password: str = "hash"


class Visitor(BaseModel):
    name: str
    credit: Decimal = Decimal(0)


class Team(BaseModel, from_attributes=True):
    lead: User


class Change(BaseModel, from_attributes=True):
    name: str | None = None


class Request(BaseModel, from_attributes=True):
    change: Change


class Aliased(BaseModel, from_attributes=True):
    user_name: str = Field(alias="userName")


class Crossed(BaseModel):
    first: int = Field(alias="second")
    second: int = Field(alias="first")


class Closed(BaseModel, extra="forbid"):
    name: str


class Open(BaseModel, extra="allow"):
    name: str


class Strict(BaseModel, strict=True, from_attributes=True):
    id: uuid.UUID


@dataclasses.dataclass
class Plain:
    name: str
    credit: Decimal = Decimal(0)


@pydantic.dataclasses.dataclass
class Checked:
    user_name: Annotated[str, Field(alias="userName", min_length=1)]


VALID = {
    "dicts": (User, {"name": "Ada", "credit": 2, "password": "hash"}),
    "rows": (User, Row(name="Ada", credit=Decimal("1.50"), password="hash")),
    "unset field of a dict": (User, {"name": "Ada"}),
    "unset field of a row": (User, Row(name="Ada")),
    "unset field of another model": (User, Visitor(name="Ada")),
    "dataclasses": (User, Plain("Ada")),
    "named tuples": (User, collections.namedtuple("Columns", "credit name")(2, "Ada")),
    "subclasses": (User, StoredUser(name="Ada")),
    "subclass in a dict": (Team, {"lead": StoredUser(name="Ada")}),
    "subclass in a row": (Team, Row(lead=StoredUser(name="Ada"))),
    "row in a dict": (Team, {"lead": Row(name="Ada")}),
    "UUID for text": (User, {"name": ID}),
    "empty dicts": (Change, {}),
    "aliases": (Aliased, {"userName": "Ada"}),
    "names of aliased fields": (Aliased, Row(user_name="Ada")),
    "alias and name": (Aliased, {"user_name": "Bob", "userName": "Ada"}),
    "crossed aliases": (Crossed, {"first": 1, "second": 2}),
    "forbidden fields": (Closed, {"name": "Ada", "password": "hash"}),
    "extra fields": (Open, {"name": "Ada", "age": 36}),
    "text in strict mode": (Strict, {"id": str(ID)}),
    "dicts for a dataclass": (Plain, {"name": "Ada", "credit": "1.50", "password": "hash"}),
    "dicts for a pydantic dataclass": (Checked, {"userName": "Ada"}),
}
INVALID = {
    "missing field": (User, {"name": "Ada"}, {"credit": 1}),
    "wrong type": (User, Row(name="Ada"), Row(name=[])),
    "unrelated object": (Change, Row(name="Ada"), Row(colour="red")),
    "unrelated dict": (Change, {"name": "Ada"}, {"colour": "red"}),
    "nested unrelated object": (Request, {"change": Row(name="Ada")}, {"change": Row(colour="red")}),
    "wrong type for a dataclass": (Plain, {"name": "Ada"}, {"name": 1}),
    "constraint of a pydantic dataclass": (Checked, {"userName": "Ada"}, {"userName": ""}),
}
formats = pytest.mark.parametrize(
    "encoder_of", [lambda declared: plan_of(declared).encode, json_encoder], ids=["msgpack", "json"]
)


@pytest.mark.parametrize("name", ["dicts", "rows", "dataclasses", "dicts for a dataclass"])
def test_ordinary_rows_are_converted_in_one_step(name):
    declared, row = VALID[name]
    assert [*map(type, rows_converter(node_of(list[declared]))([row, row]))] == [declared] * 2


@pytest.mark.parametrize("name", VALID)
def test_a_list_is_written_like_its_rows(name):
    declared, row = VALID[name]
    assert plan_of(list[declared]).encode([row, row]) == b"\x92" + plan_of(declared).encode(row) * 2
    assert (
        json.loads(json_encoder(list[declared])([row, row])) == [json.loads(json_encoder(declared)(row))] * 2
    )


@formats
@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_row_has_the_same_error_in_a_list(name, encoder_of):
    declared, valid, invalid = INVALID[name]
    messages = []
    for container in (list, tuple):  # only a list is converted in one step
        with pytest.raises(ValueError, match=r"\[1\]") as raised:
            encoder_of(list[declared])(container([valid, invalid]))
        messages.append(str(raised.value))
    assert messages[0] == messages[1]


@formats
@pytest.mark.parametrize("make", [dict, Row, Plain, Visitor])
@pytest.mark.parametrize("mode", [pydantic.BeforeValidator, pydantic.AfterValidator])
def test_a_validator_runs_once_for_each_row(mode, make, encoder_of):
    seen = []

    class Counted(BaseModel, from_attributes=True):
        name: Annotated[str, mode(lambda name: seen.append(name) or name)]

    encoder_of(list[Counted])([make(name="Ada"), make(name="Bob")])
    assert seen == ["Ada", "Bob"]


@formats
def test_a_validator_runs_once_beside_an_empty_dict(encoder_of):
    seen = []

    class Counted(BaseModel):
        name: Annotated[str, pydantic.AfterValidator(lambda name: seen.append(name) or name)] = ""

    encoder_of(list[Counted])([{"name": "Ada"}, {}])
    assert seen == ["Ada"]


@formats
def test_a_validator_does_not_modify_the_programs_dicts(encoder_of):
    class Renaming(BaseModel):
        name: str

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            data["name"] = data.pop("title")
            return data

    rows = [{"title": "Ada"}]
    assert b"Ada" in encoder_of(list[Renaming])(rows)
    assert rows == [{"title": "Ada"}]


@formats
@pytest.mark.parametrize("base", [BaseModel, sqlmodel.SQLModel])
@pytest.mark.parametrize(
    "declared", [list[int], set[int], tuple[int, ...], tuple[int, int], list[int] | None]
)
def test_an_iterator_in_a_row_keeps_its_items(declared, base, encoder_of):
    post = pydantic.create_model("Post", __base__=base, tags=(declared, ...), author=(User, ...))
    encode = encoder_of(list[post])
    # The author is not a dict, so the conversion in one step fails after it has reached the tags.
    rows = [{"tags": map(int, "12"), "author": Plain(name="Ada")}]
    assert encode(rows) == encode([{"tags": [1, 2], "author": Plain(name="Ada")}])


@formats
def test_the_error_in_a_long_list_has_the_index_of_its_row(encoder_of):
    class Tagged(BaseModel):
        tags: list[int]

    rows = [{"tags": map(int, "12")} for _ in range(200)]
    rows[130]["tags"] = iter(["x"])
    with pytest.raises(ValueError, match=r"^\[130\]\.tags"):
        encoder_of(list[Tagged])(rows)


class Venue(BaseModel):
    name: str
    at: tuple[float, float]


class Online(BaseModel):
    name: str


class Point(NamedTuple):
    x: int
    y: int


@formats
@pytest.mark.parametrize("make", [dict, Row])
@pytest.mark.parametrize(
    ("declared", "make_value"),
    [
        (Venue | Online, lambda: {"name": "Hall", "at": [1.5, 2.5]}),
        (Venue | Online, lambda: {"name": "Hall", "at": iter([1.5, 2.5])}),
        (list[pydantic.OnErrorOmit[tuple[int, int]]], lambda: [[1, 2], [3, 4]]),
        (Annotated[list[int], pydantic.BeforeValidator(list)], lambda: iter([1, 2])),
        (Point, lambda: [1, 2]),
    ],
)
def test_a_collection_of_another_class_is_converted_as_in_a_single_row(
    declared, make_value, make, encoder_of
):
    event = pydantic.create_model("Event", __config__={"from_attributes": True}, value=(declared, ...))
    encode = encoder_of(list[event])
    assert encode([make(value=make_value())]) == encode((make(value=make_value()),))
