"""The JSON Schemas of untagged unions, Literals of enum members and pydantic dataclasses."""

import datetime
import enum
import json
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID

import jsonschema
import pydantic
import pytest
import sqlmodel

from rpcfw._protocols.http.schemas.json_schema import Schemas

T = TypeVar("T")


class Kind(enum.StrEnum):
    CARD = "card"
    CASH = "cash"


class Text(pydantic.BaseModel):
    text: str


class Caption(pydantic.BaseModel):
    text: str
    language: str = "en"


@pydantic.dataclasses.dataclass
class Account:
    user_name: Annotated[str, pydantic.Field(alias="userName", min_length=2)]


def select(value: object) -> str:
    return "caption" if isinstance(value, Caption) else "text"


class Post(pydantic.BaseModel):
    body: Annotated[
        Annotated[Text, pydantic.Tag("text")] | Annotated[Caption, pydantic.Tag("caption")],
        pydantic.Discriminator(select),
    ]


class Envelope(pydantic.BaseModel, Generic[T]):
    content: T
    extra: object | None = None


class DescribedRow(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(default=None, primary_key=True)
    name: str


def schema_of(declared: Any, mode: Any = "serialization") -> dict[str, Any]:
    schemas = Schemas()
    schema, definitions = schemas.resolve(schemas.of(declared, mode), "#/$defs/")
    return {**schema, "$defs": definitions}


@pytest.mark.parametrize("mode", ["validation", "serialization"])
@pytest.mark.parametrize(
    ("declared", "value", "invalid"),
    [
        (str | UUID, UUID(int=1), 1),
        (datetime.timedelta | datetime.date | None, datetime.timedelta(days=400), 1),
        (list[Text | Caption], [Caption(text="a"), Text(text="b")], [{}]),
        (Post, Post(body=Caption(text="a")), {"body": {}}),
        (Literal[Kind.CARD], Kind.CARD, "cash"),
        (dict[Literal[Kind.CARD], int], {Kind.CARD: 1}, {"cash": 1}),
        (Account, Account(userName="ada"), {"user_name": "ada"}),
        (list[Account | None], [Account(userName="ada"), None], [{"userName": "a"}]),
        (Envelope, Envelope(content=[1], extra="a"), {}),
    ],
    ids=str,
)
def test_a_schema_accepts_the_json_that_pydantic_writes(declared, value, invalid, mode):
    schema = schema_of(declared, mode)
    jsonschema.Draft202012Validator.check_schema(schema)
    validator = jsonschema.Draft202012Validator(schema)
    validator.validate(json.loads(pydantic.TypeAdapter(declared).dump_json(value, by_alias=True)))
    assert not validator.is_valid(invalid)


def test_an_untagged_union_is_any_of_its_members():
    schema = schema_of(Text | Caption)
    assert schema["anyOf"] == [{"$ref": "#/$defs/Text"}, {"$ref": "#/$defs/Caption"}]
    assert "discriminator" not in schema


@pytest.mark.parametrize("mode", ["validation", "serialization"])
def test_a_column_whose_default_is_none_can_be_null(mode: str) -> None:
    validator = jsonschema.Draft202012Validator(schema_of(DescribedRow, mode))
    assert validator.is_valid({"id": None, "name": "a"})
    assert validator.is_valid({"id": 1, "name": "a"})
    assert not validator.is_valid({"id": "1", "name": "a"})
