"""The types of other people's models work on every protocol, and their JSON has the form of the declared type."""

import dataclasses
import datetime
import enum
import json
import uuid
from decimal import Decimal
from typing import Annotated, Any, Literal

import httpx
import msgspec
import pydantic
import pytest
import sqlmodel
from pydantic import BaseModel, Field
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import json_encoder
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.support.one_tenant import one_tenant_cache
from tests.values.test_known_values import serving

ID = uuid.UUID(int=7)
AT = datetime.datetime.fromisoformat("2026-01-01T00:00:00+02:00")


class Kind(enum.StrEnum):
    CARD = "card"
    TRANSFER = "transfer"


class Card(BaseModel):
    kind: Literal[Kind.CARD] = Kind.CARD


class Transfer(BaseModel):
    kind: Literal[Kind.TRANSFER] = Kind.TRANSFER


class Payment(BaseModel):
    how: Card | Transfer = Field(discriminator="kind")


class Text(BaseModel):
    text: str


class Blob(BaseModel):
    blob: str


class Invoice(sqlmodel.SQLModel, table=True):
    __tablename__ = "declared_types_invoice"
    id: uuid.UUID = sqlmodel.Field(primary_key=True)
    due: datetime.date
    total: Decimal


def holding(declared, value):
    return pydantic.create_model("Message", value=(declared, ...))(value=value)


async def arrivals_of(value):
    """Return a value as each client and the server receive it."""
    async with serving(type(value), value) as (stubs, web, received):
        for stub in stubs.values():
            await stub.take(value)
            received.append(await stub.give())
        data = (await web.post("/Values/give")).raise_for_status().json()
        (await web.post("/Values/take", json={"value": data})).raise_for_status()
    assert len(received) == 5
    return received


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "value",
    [
        Payment(how=Transfer()),
        holding(Text | Blob, Blob(blob="a")),
        holding(int | str | uuid.UUID, "a"),
        holding(int | uuid.UUID | datetime.date, ID),
        holding(list[str] | list[int], [1]),
        holding(object | None, {"a": [1]}),
        holding(object | None, None),
    ],
    ids=repr,
)
async def test_a_model_with_an_enum_tag_or_a_plain_union_arrives_unchanged(value):
    assert {repr(each) for each in await arrivals_of(value)} == {repr(value)}


async def test_the_columns_of_a_table_keep_their_types():
    columns = {"id": ID, "due": datetime.date(2030, 1, 2), "total": Decimal("1.50")}
    for invoice in await arrivals_of(Invoice(**columns)):
        assert {name: repr(getattr(invoice, name)) for name in columns} == {
            name: repr(part) for name, part in columns.items()
        }


class Hero(sqlmodel.SQLModel, table=True):
    __tablename__ = "declared_types_hero"
    name: str = sqlmodel.Field(primary_key=True, max_length=3)
    age: int | None = sqlmodel.Field(None, gt=0)
    tags: list[pydantic.PositiveInt] = sqlmodel.Field(min_length=2, sa_type=sqlmodel.JSON)
    due: pydantic.FutureDate = sqlmodel.Field(sa_type=sqlmodel.Date)
    key: pydantic.UUID4


async def test_a_row_that_predates_the_constraints_of_its_table_is_only_valid_as_a_result():
    columns = {"name": "Grace", "age": 0, "tags": [0], "due": datetime.date(2000, 1, 2), "key": ID}
    async with serving(Hero, Hero(**columns)) as (stubs, web, received):
        for stub in stubs.values():
            hero = await stub.give()
            assert {name: getattr(hero, name) for name in columns} == columns
            with pytest.raises(rpcfw.RpcError, match="at most 3 characters"):
                await stub.take(hero)
        data = (await web.post("/Values/give")).raise_for_status().json()
        assert (await web.post("/Values/take", json={"value": data})).is_client_error
    assert received == []


@pydantic.dataclasses.dataclass
class MaskedField:
    number: str

    @pydantic.field_serializer("number")
    def mask(self, number):
        return "**" + number[-2:]


@pydantic.dataclasses.dataclass
class MaskedWhole:
    number: str

    @pydantic.model_serializer
    def mask(self):
        return {"number": "**" + self.number[-2:]}


@pytest.mark.parametrize("cls", [MaskedField, MaskedWhole])
async def test_the_serializer_methods_of_a_pydantic_dataclass_run_on_all_protocols(cls):
    assert {each.number for each in await arrivals_of(cls("411234"))} == {"**34"}
    in_list = await arrivals_of(holding(list[cls], [cls("411234")]))
    assert {each.value[0].number for each in in_list} == {"**34"}


class Colour(enum.Enum):
    RED = "red"


class Unknown:
    pass


@dataclasses.dataclass
class Left:
    value: int


@dataclasses.dataclass
class Right:
    value: int


@pydantic.dataclasses.dataclass
class Conditional:
    password: str = Field("", exclude_if=bool)


INVALID = {
    "exclude_if in a pydantic dataclass": Conditional,
    "unknown class": Unknown,
    "untagged dataclasses": Left | Right,
    "bytes beside text": str | bytes,
    "member of a plain enum": Literal[Colour.RED],
    "bytes in a Literal": Literal[b"a"],
    "float in a Literal": Literal[0.5, 1.5],
    "list with two item types": list[int, str],
    "dict without a value type": dict[str],
    "constraint for another type": Annotated[int, msgspec.Meta(pattern="a")],
    "invalid pattern": Annotated[str, Field(pattern="(")],
    "class as a key": dict[Text, int],
    "secret in JSON text": pydantic.Json[list[pydantic.SecretStr]],
}
PLACES = {
    "alone": lambda declared: declared,
    "list": lambda declared: list[declared] | None,
    "dataclass": lambda declared: dataclasses.make_dataclass("Holder", [("value", declared)]),
}


@pytest.mark.sampled
@pytest.mark.parametrize("position", ["value", "return"])
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", INVALID)
async def test_an_invalid_declaration_fails_before_the_first_call(name, place, position):
    async def call(self, value): ...

    call.__annotations__ = {"value": int, "return": None, position: PLACES[place](INVALID[name])}
    with pytest.raises(rpcfw.InterfaceError, match="call"):
        async with rpcfw.serve(
            rpcfw.service(type("Invalid", (), {"call": call}))(), protocols=[Http(), Grpc()]
        ):
            pass


def in_model(declared, value):
    cls = pydantic.create_model("Holder", value=(declared, ...))
    return cls, cls.model_construct(value=value)


def in_model_with_serializer(declared, value):
    other = Annotated[int, pydantic.PlainSerializer(abs), Field(exclude=True)]
    cls = pydantic.create_model("Holder", value=(declared, ...), other=(other, 0))
    return cls, cls.model_construct(value=value)


def in_dataclass(declared, value):
    cls = dataclasses.make_dataclass("Holder", [("value", declared)])
    return cls, cls(value)


def in_pydantic_dataclass(declared, value):
    cls = pydantic.dataclasses.dataclass(type("Holder", (), {"__annotations__": {"value": declared}}))
    holder = object.__new__(cls)
    holder.value = value
    return cls, holder


def in_struct(declared, value):
    cls = msgspec.defstruct("Holder", [("value", declared)])
    return cls, cls(value)


def in_typed_dict(declared, value):
    return TypedDict("Holder", {"value": declared}), {"value": value}


@pytest.mark.parametrize(
    "hold",
    [in_model, in_model_with_serializer, in_dataclass, in_pydantic_dataclass, in_struct, in_typed_dict],
)
@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (Decimal, 2, '"2"'),
        (Decimal, 1.5, '"1.5"'),
        (Decimal | None, 0, '"0"'),
        (list[Decimal], [Decimal("1.50"), 2], '["1.50","2"]'),
        (dict[str, Decimal], {"a": 2}, '{"a":"2"}'),
        (Annotated[Decimal, pydantic.PlainSerializer(abs, return_type=Decimal)], 2, '"2"'),
        (float, Decimal("1.5"), "1.5"),
        (int, Decimal(2), "2"),
        (int, "2", "2"),
        (bool, 1, "true"),
        (str, ID, f'"{ID}"'),
    ],
    ids=repr,
)
def test_json_has_the_form_of_the_declared_type(declared, value, expected, hold):
    cls, holder = hold(declared, value)
    assert json_encoder(cls)(holder).decode() == f'{{"value":{expected}}}'
    assert json_encoder(list[cls])([holder]).decode() == f'[{{"value":{expected}}}]'


class Amounts(BaseModel):
    price: Decimal
    weight: float


@dataclasses.dataclass
class PlainAmounts:
    price: Decimal
    weight: float


@pydantic.dataclasses.dataclass
class Event:
    created_at: Annotated[datetime.datetime, Field(alias="createdAt")]


class Note(BaseModel):
    text: str
    pinned: bool = False


class Mixed(BaseModel):
    content: Text | Note
    owner: str | uuid.UUID
    when: datetime.date | datetime.datetime
    at: datetime.datetime | None


RESULTS: dict[str, tuple[Any, Any]] = {
    "number_for_decimal": (Decimal, 2),
    "decimal_for_float": (dict[str, float], {"a": Decimal("1.5")}),
    "float_for_decimal": (list[Decimal], [0.1]),
    "int_for_float": (list[float], [2]),
    "model": (Amounts, Amounts.model_construct(price=2, weight=Decimal("1.5"))),
    "model_with_float": (Amounts, Amounts.model_construct(price=0.1, weight=2)),
    "dataclass": (PlainAmounts, PlainAmounts(2, Decimal("1.5"))),
    "dicts": (list[Amounts], [{"price": 2, "weight": Decimal("1.5")}]),
    "table": (Invoice, Invoice(id=ID, due=AT.date(), total=Decimal("1.50"))),
    "table_with_number": (list[Invoice], [Invoice(id=ID, due=AT.date(), total=2)]),
    "union": (list[Text | Note], [Note(text="a"), Text(text="b")]),
    "unions_in_model": (Mixed, Mixed(content=Note(text="a"), owner=ID, when=AT.date(), at=AT)),
    "offset": (list[datetime.datetime], [AT]),
    "offset_in_pydantic_dataclass": (Event, Event(createdAt=AT)),
    "offset_in_union": (datetime.date | datetime.datetime, AT),
    "offset_in_union_in_model": (Mixed, Mixed(content=Text(text="a"), owner="b", when=AT, at=None)),
}
runs = []


def method_for(name, prefix):
    # rpcfw searches the objects that a generated method refers to, so referring to all of RESULTS would be slow.
    declared, result = RESULTS[name]

    def method(self):
        runs.append(name)
        return result

    method.__name__, method.__qualname__ = f"{prefix}_{name}", f"Results.{prefix}_{name}"
    method.__annotations__ = {"return": declared}
    return method


LOCAL = {f"local_{name}": method_for(name, "local") for name in RESULTS}
POOLED = {f"pooled_{name}": rpcfw.in_process(method_for(name, "pooled")) for name in RESULTS}
Replayed = rpcfw.service("Results")(type("Replayed", (), LOCAL))
Results = rpcfw.service(type("Results", (), {"__module__": __name__, **LOCAL, **POOLED}))


async def bodies_of(web, prefix):
    responses = {
        name: await web.post(f"/Results/{prefix}_{name}", headers={"idempotency-key": name})
        for name in RESULTS
    }
    # Parsing ignores the order of a table's columns, and the difference between 2 and 2.0.
    return {
        name: json.loads(response.raise_for_status().text, parse_float=Decimal, parse_int=Decimal)
        for name, response in responses.items()
    }


@pytest.mark.slow
async def test_a_replayed_result_has_the_json_of_the_first():
    runs.clear()
    async with (
        rpcfw.serve(Replayed(), protocols=[http := Http()], middleware=[one_tenant_cache()]),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False, verify=False) as web,
    ):
        first, replayed = await bodies_of(web, "local"), await bodies_of(web, "local")
    assert runs == [*RESULTS]
    assert replayed == first


@pytest.mark.long
async def test_a_result_from_another_process_has_the_json_of_a_local_one():
    async with (
        rpcfw.serve(Results(), protocols=[http := Http()]),
        httpx.AsyncClient(base_url=http.endpoints[0], timeout=120, trust_env=False, verify=False) as web,
    ):
        assert await bodies_of(web, "pooled") == await bodies_of(web, "local")
