"""A field that the decoder would drop is an error at any depth, so that a model learns of its misspelling."""

import dataclasses
import gc
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
import sqlmodel
from google.protobuf.type_pb2 import Type
from typing_extensions import TypedDict

from rpcfw.http import Http
from rpcfw.mcp import Mcp
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import error_of, service_with, tool_call


@dataclasses.dataclass
class Line:
    count: int = 1
    parts: "list[Line] | None" = None


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    unit_price: int = 0


class Options(TypedDict, total=False):
    gift: bool


class Pair(NamedTuple):
    name: str
    line: Line


class Order(pydantic.BaseModel):
    first_line: Line | None = pydantic.Field(None, alias="firstLine")
    city: str = pydantic.Field(
        "", validation_alias=pydantic.AliasChoices("town", pydantic.AliasPath("to", "city"))
    )

    @pydantic.computed_field
    def total(self) -> int:
        return 0


class ByName(Order, populate_by_name=True): ...


class Extensible(Order, extra="allow"): ...


class Lenient(Order, extra="ignore"): ...


class Migrated(Order):
    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"town": data["place"]}


class Shouting(pydantic.BaseModel, alias_generator=str.upper):
    line: Line


@dataclasses.dataclass
class Parcel:
    weight_g: Annotated[int, pydantic.Field(alias="grams")] = 0


class Shipment(pydantic.BaseModel):
    parcel: Parcel


class Hero(sqlmodel.SQLModel):
    age: int = 0


class Veteran(Hero):
    def __init__(self, years=0):
        super().__init__(age=years)


class McpPlayer(Hero, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    team_id: int | None = sqlmodel.Field(None, foreign_key="mcpteam.id", alias="teamId")


class McpTeam(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    players: list[McpPlayer] = sqlmodel.Relationship()


class Cat(pydantic.BaseModel):
    kind: Literal["cat", "kitten"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    breed: str = ""


class Free(msgspec.Struct, tag=True): ...


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


async def error_for(declared, value):
    async def put(self, value: declared) -> None: ...

    async with serving(service_with(put), protocols=[Mcp(), Http()]) as site:
        assert (await site.ask("/Api/put", {"value": value})).status == 200
        return error_of((await site.ask(*tool_call("run", {"value": value}))).json())


@pytest.mark.parametrize(
    ("declared", "value", "problem"),
    [
        (Line, {"cont": 2}, "value: unknown field 'cont'; the fields are: count, parts"),
        (Line, {"parts": [{}, {"cont": 2}]}, "value.parts[1]: unknown field 'cont'"),
        (dict[str, Line], {"a": {"cont": 2}}, "value.a: unknown"),
        (tuple[int, Line], [1, {"cont": 2}], "value[1]: unknown"),
        (Pair, ["a", {"cont": 2}], "value[1]: unknown"),
        (Tagged, {"type": "Tagged", "unit_price": 2}, "'unit_price'"),
        (Options | str, {"gif": True}, "'gif'"),
        (Order, {"first_line": {}}, "'first_line'"),
        (Order | Shipment, {"twon": ""}, "'twon'"),
        (ByName, {"first_line": {"cont": 2}}, "value.first_line: unknown"),
        (pydantic.RootModel[list[Order]], [{"twon": ""}], "value[0]: unknown"),
        (Hero, {"agee": 1}, "'agee'"),
        (McpPlayer, {"agee": 1}, "'agee'"),
        (Pet, {"kind": "cat", "breed": ""}, "'breed'"),
        (list[Cat | Dog], [{"kind": "kitten", "breed": ""}], "value[0]: unknown field 'breed'"),
        (Tagged | Free, {"type": "Free", "unitPrice": 2}, "'unitPrice'"),
        (list[Line], [{"count": 1}, {"parts": [{"cont": 2}]}], "value[1].parts[0]: unknown"),
        (Type, {"sourceContext": {"fileNam": ""}}, "fileNam"),
    ],
)
async def test_a_misspelled_field_is_a_tool_error(declared, value, problem):
    error = await error_for(declared, value)
    assert error["code"] == "INVALID_ARGUMENT"
    assert problem in error["message"]
    assert gc.isenabled()


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (tuple[Any, Line], [{"other": 1}, {}]),
        (Order | dict[str, int], {"other": 1}),
        (Order, {"firstLine": {"count": 2}, "to": {"city": "Oslo"}, "total": 0}),
        (Extensible, {"other": {"a": 1}}),
        (Lenient, {"other": 1}),
        (Migrated, {"place": "Oslo"}),
        (Annotated[Order, pydantic.BeforeValidator(lambda data: data["order"])], {"order": {}}),
        (pydantic.create_model("Raw", order=pydantic.SkipValidation[Order]), {"order": {"other": 1}}),
        (Shouting, {"LINE": {"COUNT": 2}}),
        (Shipment, {"parcel": {"grams": 2}}),
        (Veteran, {"years": 1}),
        (McpTeam, {"id": 1, "players": []}),
        (list[McpPlayer], [{"teamId": 1}, {"team_id": 1}]),
        (list[Pet], [{"kind": "cat"}, {"kind": "dog", "breed": ""}]),
        (Cat | Dog, {"breed": ""}),
        (Type, {"source_context": {"fileName": ""}}),
    ],
)
async def test_a_name_that_the_type_may_read_is_accepted(declared, value):
    assert await error_for(declared, value) is None
