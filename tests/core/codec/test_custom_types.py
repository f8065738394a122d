"""Registered classes, types with their own pydantic schema and arrays, in every position and over every protocol."""

import dataclasses
import json
import subprocess
import sys
from typing import Annotated, Literal, NamedTuple, NewType, NotRequired

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from typing_extensions import TypeAliasType, TypedDict

import rpcfw
from rpcfw import Code, InterfaceError, RpcError
from rpcfw._core.codec import MessageError, json_encoder, plan_of
from rpcfw._protocols.http.schemas.json_schema import Schemas
from rpcfw.middleware.idempotency.digest import digest_of
from tests.core.codec.custom_samples import (
    Blob,
    Floats,
    Money,
    MoneyFields,
    ObjectId,
    Open,
    Sku,
    Value,
    comparable,
    echo_service,
    echoing,
)
from tests.protocols.callers import DeclaredError, HttpCaller
from tests.protocols.http.raw import Connection


class Tree(Open):
    price: Money | None
    children: list["Tree"]
    names: dict[ObjectId, int] = pydantic.Field(default_factory=dict)


SAMPLES = {
    "record": (Money, Money(5, "EUR"), {"cents": 5, "currency": "EUR"}),
    "bytes": (Blob, Blob(b"\xff\0"), "/wA="),
    "array": (NDArray[np.float32], np.array([[1, 2.5]], np.float32), [[1, 2.5]]),
    "core schema": (ObjectId, ObjectId("ab"), "ab"),
    "plain validator": (Floats, np.array([1.5, 2]), [1.5, 2]),
}


def everywhere(declared, value, text):
    """Return a type that has `declared` in every position, a value of that type, and the value's JSON."""

    class Struct(msgspec.Struct, tag=True, rename="upper"):
        x: declared

    class Other(msgspec.Struct, tag=True):
        pass

    class Row(NamedTuple):
        x: declared

    class Entries(TypedDict):
        x: NotRequired[declared]

    @dataclasses.dataclass
    class Inner:
        x: declared

    class Cat(Open):
        kind: Literal["cat"]
        x: str

    class Dog(Open):
        kind: Literal["dog"]
        x: declared

    class Model(Open):
        x: declared = pydantic.Field(alias="X")
        many: dict[str, list[declared | None]]
        inner: Inner
        pet: Cat | Dog
        unset: declared | None = None

    alias = TypeAliasType("alias", declared)

    @dataclasses.dataclass
    class Everything:
        struct: Struct | Other
        row: Row
        entries: Entries
        model: Model
        pair: tuple[int, declared]
        many: dict[str, list[declared | None]]
        aliased: alias
        ratio: float = 0.5

    many, many_text = {"a": [value, None]}, {"a": [text, None]}
    model = Model(X=value, many=many, inner=Inner(value), pet=Dog(kind="dog", x=value))
    model_text = {"X": text, "many": many_text, "inner": {"x": text}, "pet": {"kind": "dog", "x": text}}
    return (
        Everything,
        Everything(Struct(value), Row(value), {"x": value}, model, (1, value), many, value),
        {
            "struct": {"type": "Struct", "X": text},
            "row": [text],
            "entries": {"x": text},
            "model": {**model_text, "unset": None},
            "pair": [1, text],
            "many": many_text,
            "aliased": text,
            "ratio": 0.5,
        },
    )


CASES = SAMPLES | {f"{name} everywhere": everywhere(*sample) for name, sample in SAMPLES.items()}
CASES["str subclass"] = (list[Sku | None], [Sku("12"), None], [12, None])
CASES["untyped serializer"] = (
    Annotated[
        Value,
        pydantic.PlainValidator(lambda fields: Value(fields["x"])),
        pydantic.PlainSerializer(lambda value: {"x": value.parts[0]}),
    ],
    Value("a"),
    {"x": "a"},
)
CASES["union with a core schema"] = (list[ObjectId | int], [ObjectId("ab"), 1], ["ab", 1])
CASES["new type"] = (NewType("Price", Money), *SAMPLES["record"][1:])
CASES["recursive model"] = (
    Tree,
    Tree(price=Money(5, "EUR"), children=[Tree(price=None, children=[], names={ObjectId("ab"): 1})]),
    {
        "price": SAMPLES["record"][2],
        "children": [{"price": None, "children": [], "names": {"ab": 1}}],
        "names": {},
    },
)
CASES["set"] = (frozenset[Money], frozenset([Money(5, "EUR")]), [SAMPLES["record"][2]])
CASES["root model"] = (pydantic.RootModel[list[ObjectId]], pydantic.RootModel[list[ObjectId]](["ab"]), ["ab"])


@pytest.mark.slow_cases
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("case", CASES)
async def test_values_round_trip_as_arguments_results_and_items(case, scheme):
    declared, value, _ = CASES[case]

    async def values():
        yield value

    async with echoing(declared, scheme) as (_, stub, _):
        assert comparable(await stub.echo(value)) == comparable(value)
        assert [comparable(item) async for item in stub.each(values())] == [comparable(value)]


@pytest.mark.slow_cases
@pytest.mark.parametrize("case", CASES)
async def test_json_has_the_wire_form(case):
    declared, value, text = CASES[case]
    assert comparable(plan_of(declared).json_decoder()(json.dumps(text).encode())) == comparable(value)
    async with echoing(declared) as (service, _, server), HttpCaller(server.endpoint) as caller:
        assert await caller.call((service, "echo"), {"value": text}) == text
        assert await caller.call((service, "each"), items=[text]) == [text]
        connection = await Connection.open(server.endpoint, None)
        document = (await connection.ask("GET /openapi.json")).json()
        connection.close()
    assert "pending" not in json.dumps(document)


def test_openapi_describes_the_wire_type():
    class Order(Open):
        price: Money

    schemas = Schemas()
    matrix = np.ndarray[tuple[int, int], np.dtype[np.float32]]
    found, definitions = schemas.resolve(
        {cls.__name__: schemas.of(cls, "validation") for cls in (Order, matrix)}
    )
    assert found["ndarray"] == {"type": "array", "items": {"type": "array", "items": {"type": "number"}}}
    assert definitions["Order"]["properties"]["price"]["$ref"] == "#/components/schemas/MoneyFields"


def test_the_fingerprint_is_that_of_the_wire_type():
    def fingerprint(declared):
        return rpcfw.spec_of(echo_service(declared)).methods["echo"].fingerprint

    assert fingerprint(Money) == fingerprint(MoneyFields) != fingerprint(Blob)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Money(-1, "EUR"), "value: invalid Money: cents: Input should be greater than or equal to 0"),
        (Money(1, "XXX"), "value: invalid Money: KeyError: 'XXX'"),
        (Money(1), "value: failed to encode Money: TypeError"),
        ("5 EUR", "value: expected Money, got str"),
        (None, "value: expected Money, got NoneType"),
    ],
)
async def test_invalid_values_are_named(value, message):
    async with echoing(Money) as (_, stub, _):
        with pytest.raises(RpcError) as raised:
            await stub.echo(value)
    assert raised.value.code is Code.INVALID_ARGUMENT
    assert message in raised.value.message


def test_an_invalid_field_of_a_model_is_named():
    class Order(Open):
        prices: list[Money]

    with pytest.raises(MessageError, match=r"prices\[0\]: invalid Money: .*`currency`"):
        plan_of(Order).json_decoder()(b'{"prices": [{"cents": 1}]}')


def test_idempotency_digests_tell_custom_values_apart():
    values = Money(1, "EUR"), Money(2, "EUR"), ObjectId("ab"), ObjectId("cd"), np.ones(1), np.zeros(1)
    assert len({digest_of((value,)) for value in values} - {b""}) == len(values)


def test_unset_fields_survive_next_to_custom_types():
    class Change(Open):
        price: Money | None = None
        old: Money = Money(1, "EUR")

    plan = plan_of(Change)
    received = plan.decode(plan.encode(Change(price=Money(2, "EUR"))))
    assert (received.model_fields_set, received.old) == ({"price"}, Money(1, "EUR"))


async def test_defaults_and_query_parameters():
    euro, ones = Money(1, "EUR"), np.ones(2, np.int8)

    @rpcfw.service
    class Shop:
        @rpcfw.http.get("/find/{sku}")
        async def find(self, sku: Sku, price: Money = euro, near: NDArray[np.int8] = ones) -> str:
            return f"{sku!r} {price} {near!r}"

    async with rpcfw.serve(Shop(), protocols=[rpcfw.http.Http()]) as server:
        connection = await Connection.open(server.endpoint, None)
        response = await connection.ask("GET /find/7?near=[3]")
        connection.close()
    assert response.json() == "'7' Money(1, 'EUR') array([3], dtype=int8)"


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        (Money | Blob, "Money can only form a union with None"),
        (np.ndarray | list[float], "ndarray can only form a union with None"),
        (dict[Sku, int], "Sku cannot be used as a dict key"),
        (Value, "or use rpcfw.register_type"),
        (Annotated[Value, pydantic.PlainSerializer(str)], "or use rpcfw.register_type"),
    ],
)
def test_unsupported_uses_are_rejected_at_declaration(declared, message):
    with pytest.raises(InterfaceError, match=message):
        echo_service(declared)


@pytest.mark.parametrize(
    ("cls", "message"),
    [
        (MoneyFields, "already has a wire format"),
        (ObjectId, "already has a wire format"),
        (np.ndarray, "already has a wire format"),
        (type("Items", (list,), {}), "subclass of a collection"),
        (list[int], "requires a class without type arguments"),
        (Money, "already registered"),
    ],
)
def test_invalid_registrations_are_rejected(cls, message):
    with pytest.raises(InterfaceError, match=message):
        rpcfw.register_type(cls, str, encode=str, decode=cls)


@pytest.mark.parametrize(
    ("wire_type", "message"),
    [
        (lambda cls: list[cls], "the wire type of Odd contains Odd"),
        (lambda _: str | None, "cannot be None"),
        (lambda _: Value, "Value cannot be serialized"),
    ],
)
def test_invalid_wire_types_are_rejected(wire_type, message):
    odd = type("Odd", (), {})
    rpcfw.register_type(odd, wire_type(odd), encode=str, decode=odd)
    with pytest.raises(InterfaceError, match=message):
        echo_service(odd)


def test_a_wire_type_is_filtered_like_any_other_value():
    @dataclasses.dataclass
    class Stored(MoneyFields):
        secret: str = "hidden"

    class Price(Value):
        pass

    rpcfw.register_type(Price, MoneyFields, encode=lambda _: Stored(1, "EUR"), decode=Price)
    assert msgspec.msgpack.decode(plan_of(Price).encode(Price())) == {"cents": 1, "currency": "EUR"}
    assert json_encoder(Price)(Price()) == b'{"cents":1,"currency":"EUR"}'


@pytest.mark.slow
def test_a_model_keeps_pydantics_json_for_a_class_that_pydantic_knows():
    script = """
import pydantic, rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.codec import json_encoder
rpcfw.register_type(complex, tuple[float, float], encode=lambda z: (z.real, z.imag), decode=lambda z: complex(*z))
class Signal(pydantic.BaseModel):
    peak: complex
plan, signal = plan_of(Signal), Signal(peak=1 + 2j)
text = json_encoder(Signal)(signal)
print(text.decode(), plan.json_decoder()(text) == signal == plan.decode(plan.encode(signal)))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == '{"peak":"1+2j"} True'


def test_a_model_with_a_registered_str_subclass_has_no_json():
    class Line(Open):
        sku: Sku

    plan = plan_of(Line)
    assert comparable(plan.decode(plan.encode(Line(sku=Sku("1"))))) == comparable(Line(sku=Sku("1")))
    with pytest.raises(TypeError, match="pydantic writes Sku to JSON as its base class"):
        json_encoder(Line)


async def test_a_declared_error_can_hold_custom_types():
    class TooExpensive(rpcfw.ServiceError):
        price: Money
        history: np.ndarray

    @rpcfw.service
    class Shop:
        @rpcfw.method(raises=[TooExpensive])
        async def buy(self) -> None:
            raise TooExpensive(Money(1, "EUR"), np.ones(1))

    async with rpcfw.serve(Shop(), protocols=[rpcfw.http.Http()]) as server:
        async with rpcfw.connect(server.endpoint) as client:
            with pytest.raises(TooExpensive) as raised:
                await client.stub(Shop).buy()
        async with HttpCaller(server.endpoint) as caller:
            with pytest.raises(DeclaredError) as answered:
                await caller.call((Shop, "buy"))
    assert (raised.value.price, raised.value.history.tolist()) == (Money(1, "EUR"), [1])
    assert answered.value.args[1] == {"price": {"cents": 1, "currency": "EUR"}, "history": [1]}
