"""The schemas of types that pydantic decodes: untagged unions, Literals of enum members, and open fields."""

import dataclasses
import datetime
import enum
import itertools
import json
import pathlib
from typing import Annotated, Any, Generic, Literal, TypeVar, Union
from uuid import UUID

import msgspec
import numpy as np
import pydantic
import pytest
import sqlmodel
from typing_extensions import TypeAliasType

import rpcfw
from rpcfw._core.interface import Schema, schema_of, service_schema, spec_of
from rpcfw._core.interface.versions.schema_file import document_of, read_document
from rpcfw._core.tree import node_of
from rpcfw._core.tree.unions import is_untagged
from rpcfw.errors import InterfaceError

T = TypeVar("T")
Counted = TypeVar("Counted", bound=int)
ANY, INT, NULL, STR = ({"kind": kind} for kind in ("any", "int", "null", "str"))


class Kind(enum.StrEnum):
    CARD = "card"
    CASH = "cash"


class Level(enum.IntEnum):
    LOW = 1


class Text(pydantic.BaseModel):
    text: str


class Image(pydantic.BaseModel):
    url: str


@dataclasses.dataclass
class Point:
    x: int


class Key(pydantic.RootModel[str | UUID]): ...


class Number(pydantic.RootModel[float | int]): ...


def union_of(members: Any) -> Any:
    return Union[tuple(members)]  # noqa: UP007  # `|` cannot join a tuple of members


def model_with(declared: Any) -> Any:
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.create_model("Holder", value=(declared, ...), __config__=config)


def dataclass_with(declared: Any) -> Any:
    return pydantic.dataclasses.dataclass(type("Holder", (), {"__annotations__": {"value": declared}}))


def type_of(declared: Any) -> Schema:
    return schema_of(declared)["type"]


def field_of(cls: Any) -> Schema:
    schema = schema_of(cls)
    return schema["definitions"][schema["type"]["name"]]["fields"][0]["type"]


def service_with(declared: Any) -> Any:
    async def send(self, value): ...

    send.__annotations__ = {"value": declared, "return": None}
    return spec_of(rpcfw.service("shop.Orders")(type("Orders", (), {"send": send})))


def test_an_untagged_union_has_the_name_of_each_member() -> None:
    assert type_of(UUID | None | str) == {
        "kind": "union",
        "members": [NULL, STR, {"kind": "uuid"}],
        "untagged": True,
        "names": [None, "str", "uuid"],
    }


@pytest.mark.parametrize(
    ("declared", "names"),
    [
        (Text | Image, ["Image", "Text"]),
        (Text | dict[str, int], ["Text", "dict[str,int]"]),
        (str | datetime.datetime, ["datetime", "str"]),
        (list[int] | tuple[int, str], ["list[int]", "tuple[int,str]"]),
        (int | Level, ["Level", "int"]),
        (Annotated[str | UUID, "note"] | int, ["int", "str", "uuid"]),
        (Annotated[str | UUID, "note"] | None, [None, "str", "uuid"]),
        (Literal["a", None] | UUID, [None, "literal", "uuid"]),
        (Key | None, [None, "str", "uuid"]),
        (pydantic.PositiveInt | pydantic.NegativeInt, ["int"]),
    ],
    ids=str,
)
def test_members_are_named_by_their_types(declared: Any, names: list[str | None]) -> None:
    assert type_of(declared)["names"] == names


def test_the_literals_of_an_untagged_union_are_one_member_with_all_their_values() -> None:
    schema = type_of(Literal["b"] | str | UUID | Literal["a"])
    assert schema["members"] == [{"kind": "enum", "values": ["a", "b"]}, STR, {"kind": "uuid"}]


def test_a_root_model_remains_one_member_because_it_has_one_name() -> None:
    schema = type_of(Key | Annotated[Number, pydantic.Field(ge=0)] | datetime.date)
    assert schema["names"] == ["Key", "Number", "date"]
    assert schema["members"][0] == type_of(Key)
    assert [member["kind"] for member in schema["members"][1]["members"]] == ["int", "float"]


def test_the_constraints_of_an_untagged_union_apply_to_its_members() -> None:
    schema = type_of(Annotated[UUID | str, pydantic.Field(max_length=4)])
    assert schema["members"] == [{**STR, "constraints": {"max_length": 4}}, {"kind": "uuid"}]


def test_the_order_of_the_members_changes_neither_the_schema_nor_the_fingerprint() -> None:
    orders = itertools.permutations([Text, Image, None, Literal["a"]])
    methods = [service_with(union_of(members)).methods["send"] for members in orders]
    assert len({(json.dumps(method.schema), method.fingerprint) for method in methods}) == 1


def test_the_names_of_the_members_are_part_of_the_fingerprint() -> None:
    renamed = pydantic.create_model("Prose", text=(str, ...))
    before, after = (service_with(cls | Image).methods["send"] for cls in (Text, renamed))
    assert before.fingerprint != after.fingerprint


def test_a_schema_file_with_an_untagged_union_keeps_the_format_of_earlier_releases() -> None:
    schema = service_schema(service_with(Key | Text | Image | None))
    document = document_of([schema])
    assert document["format"] == 1
    assert read_document(json.dumps(document).encode())["services"] == [schema]


@pytest.mark.parametrize("holder", [model_with, dataclass_with])
@pytest.mark.parametrize("declared", [str | bytes, Point | Text, list[Point] | list[int]], ids=str)
def test_some_unions_are_only_accepted_in_a_pydantic_class(holder: Any, declared: Any) -> None:
    assert field_of(holder(declared))["untagged"]
    with pytest.raises(InterfaceError, match="are ambiguous"):
        schema_of(declared)
    with pytest.raises(InterfaceError, match="are ambiguous"):
        schema_of(holder(dataclasses.make_dataclass("Inner", [("value", declared)])))


def test_a_root_model_is_a_pydantic_class() -> None:
    assert type_of(pydantic.RootModel[str | bytes])["names"] == ["bytes", "str"]


def test_a_model_in_an_untagged_union_can_contain_any_type() -> None:
    assert type_of(model_with(Point | bytes) | Text)["names"] == ["Holder", "Text"]


def test_an_array_cannot_share_a_union_in_a_model() -> None:
    with pytest.raises(InterfaceError, match="can only form a union with None; use a separate field"):
        schema_of(model_with(np.ndarray | Text | Image))


class Cat(msgspec.Struct, tag=True): ...


class Dog(msgspec.Struct, tag=True): ...


class Nested(pydantic.RootModel["str | list[Nested | UUID]"]): ...


Pets = TypeAliasType("Pets", "Cat | Dog | list[Pets | None]")
Noted = TypeAliasType("Noted", "str | list[Annotated[Noted, 1] | UUID]")
Rows = TypeAliasType("Rows", "list[Cell]")
Cell = TypeAliasType("Cell", "str | UUID | Rows")


@pytest.mark.parametrize("declared", [Nested, Noted, Rows, pydantic.ImportString[int | Level]], ids=str)
def test_a_union_that_a_schema_does_not_describe_is_sent_without_names(declared: Any) -> None:
    assert "untagged" not in json.dumps(schema_of(declared))
    assert not node_of(declared).holds(is_untagged)


def test_a_union_with_a_recursive_alias_keeps_its_discriminator() -> None:
    assert type_of(Pets | None)["discriminator"] == "type"


def test_a_discriminator_is_found_beside_a_field_that_needs_local_names() -> None:
    @dataclasses.dataclass
    class Leaf:
        size: int

    @dataclasses.dataclass
    class Branch:
        leaf: "Leaf"

    @dataclasses.dataclass
    class Left:
        next: "Left | Right | None"
        branch: Branch
        kind: Literal["left"]

    @dataclasses.dataclass
    class Right:
        kind: Literal["right"]

    assert schema_of(Left | Right, locals())["type"]["discriminator"] == "kind"


def test_a_literal_of_enum_members_has_their_values() -> None:
    assert type_of(Literal[Kind.CASH, Kind.CARD]) == type_of(Literal["card", "cash"])
    assert (
        json.dumps(type_of(Literal[Level.LOW]))
        == '{"kind": "enum", "values": [1], "enum_members": [["LOW", 1]]}'
    )


def test_a_literal_of_an_enum_member_is_a_discriminator() -> None:
    card = pydantic.create_model("Card", kind=(Literal[Kind.CARD], Kind.CARD))
    cash = pydantic.create_model("Cash", kind=(Literal[Kind.CASH], Kind.CASH))
    assert type_of(card | cash)["discriminator"] == "kind"


@pytest.mark.parametrize("holder", [model_with, dataclass_with])
def test_a_pydantic_class_can_have_the_types_that_only_pydantic_decodes(holder: Any) -> None:
    assert field_of(holder(object | None)) == ANY
    assert field_of(holder(pathlib.Path)) == STR


def test_an_unbound_type_variable_of_a_model_stands_for_its_bound() -> None:
    class Page(pydantic.BaseModel, Generic[T]):
        items: list[T]

    class Total(pydantic.BaseModel, Generic[Counted]):
        count: Counted

    assert field_of(Page) == {"kind": "array", "items": ANY}
    assert field_of(Total) == INT


def test_only_a_pydantic_class_can_have_none_as_the_default_of_any_field() -> None:
    class Draft(sqlmodel.SQLModel):
        id: int = sqlmodel.Field(default=None, primary_key=True)

    class UnsavedRow(Draft, table=True): ...

    @dataclasses.dataclass
    class Plain:
        id: int = None

    assert field_of(UnsavedRow) == field_of(Draft) == INT
    with pytest.raises(InterfaceError, match=r"add `\| None` to the annotation"):
        schema_of(Plain)


def test_an_enum_that_inherits_from_a_dataclass_is_rejected() -> None:
    class Corner(Point, enum.Enum):
        ORIGIN = 0

    with pytest.raises(InterfaceError, match="the values of an enum must be all str or all int"):
        schema_of(Corner)
