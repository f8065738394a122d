"""A serializer for JSON also hides a `str` in a reply of another format. It changes no other value."""

import dataclasses
import datetime
import json
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, NewType

import msgspec
import pydantic
import pytest
from pydantic import PlainSerializer, WrapSerializer
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.result_copy import decode_copy, encode_copy
from rpcfw.middleware import MemoryIdempotencyStore
from tests.support.one_tenant import one_tenant_cache
from tests.support.versions import connected

NUMBER = "4111111111111111"
HIDDEN = "*1111"
WAYS = pytest.mark.parametrize("way", ["native", "grpc"])


def mask(text: str) -> str:
    return f"*{text[-4:]}"


MASK = PlainSerializer(mask, when_used="json")
UNLESS_NONE = PlainSerializer(mask, when_used="json-unless-none")
Masked = Annotated[str, MASK]
type Alias = Masked
Digits = NewType("Digits", str)


@dataclasses.dataclass
class Card:
    number: Masked


@pydantic.dataclasses.dataclass
class CheckedCard:
    number: Masked = ""


class Struct(msgspec.Struct):
    number: Masked


class Row(TypedDict):
    number: Masked


class Pair(NamedTuple):
    number: Masked
    count: int


class Wallet(pydantic.BaseModel):
    card: Card


SHAPES = {
    "alone": (Masked, str),
    "alias": (Alias, str),
    "new type": (Annotated[Digits, MASK], str),
    "wrap": (Annotated[str, WrapSerializer(lambda text, inner: mask(inner(text)), when_used="json")], str),
    "optional": (Masked | None, str),
    "unless none": (list[Annotated[str | None, UNLESS_NONE]], lambda text: [text, None]),
    "union": (list[Masked | int], lambda text: [text, 7]),
    "values": (dict[str, Masked], lambda text: {"a": text}),
    "keys": (dict[Masked, int], lambda text: {text: 1}),
    "dataclass": (list[Card], lambda text: [Card(text)]),
    "pydantic dataclass": (CheckedCard, CheckedCard),
    "struct": (Struct, Struct),
    "typed dict": (Row, lambda text: {"number": text}),
    "named tuple": (Pair, lambda text: Pair(text, 1)),
    "dataclass in a model": (Wallet, lambda text: Wallet(card=Card(text))),
}


def echo_of(declared: Any) -> Any:
    @rpcfw.service("tests.Echo")
    class Echo:
        def __init__(self) -> None:
            self.received: list[object] = []

        async def echo(self, value: declared) -> declared:
            self.received.append(value)
            return value

        async def echo_all(self, values: AsyncIterator[declared]) -> AsyncIterator[declared]:
            async for value in values:
                self.received.append(value)
                yield value

    return Echo()


async def round_trip(way: str, declared: Any, value: object) -> tuple[list[object], list[object]]:
    """Send a value as an argument and as an item. Return what the server and the client have received."""

    async def values() -> AsyncIterator[object]:
        yield value

    service = echo_of(declared)
    async with connected(way, service) as client:
        stub = client.stub(type(service))
        replies = [await stub.echo(value), *[each async for each in stub.echo_all(values())]]
    return service.received, replies


@WAYS
@pytest.mark.parametrize("shape", SHAPES)
async def test_a_mask_hides_replies_but_not_requests(way, shape):
    declared, make = SHAPES[shape]
    assert await round_trip(way, declared, make(NUMBER)) == ([make(NUMBER)] * 2, [make(HIDDEN)] * 2)


@pytest.mark.parametrize("shape", SHAPES)
def test_a_stored_copy_is_not_masked(shape):
    declared, make = SHAPES[shape]
    assert decode_copy(declared, encode_copy(declared, make(NUMBER))) == make(NUMBER)


@WAYS
async def test_a_mask_hides_an_email_address(way):
    hide = PlainSerializer(lambda address: f"x@{address.partition('@')[2]}", when_used="json")
    seen = await round_trip(way, Annotated[pydantic.EmailStr, hide], "ada@example.com")
    assert seen == (["ada@example.com"] * 2, ["x@example.com"] * 2)


@WAYS
async def test_a_mask_hides_an_untyped_pydantic_dataclass_only_in_replies(way):
    @rpcfw.service("tests.Untyped")
    class Untyped:
        async def both(self, card: Any) -> list[Any]:
            return [card, CheckedCard(NUMBER)]

    async with connected(way, Untyped()) as client:
        assert await client.stub(Untyped).both(CheckedCard(NUMBER)) == [
            {"number": NUMBER},
            {"number": HIDDEN},
        ]


@WAYS
async def test_a_mask_hides_the_field_of_an_error(way):
    class Declined(rpcfw.ServiceError):
        number: Masked

    @rpcfw.service("tests.Till")
    class Till:
        @rpcfw.method(raises=[Declined])
        async def pay(self) -> None:
            raise Declined(NUMBER)

    async with connected(way, Till()) as client:
        with pytest.raises(Declined) as caught:
            await client.stub(Till).pay()
    assert caught.value.number == HIDDEN


async def test_a_mask_runs_once_for_a_replayed_result():
    Wrapped = Annotated[str, PlainSerializer(lambda text: f"<{text}>", when_used="json")]

    @dataclasses.dataclass
    class Inner:
        text: Wrapped

    class Outer(pydantic.BaseModel):
        text: Wrapped
        inner: Inner
        both: tuple[Wrapped, Inner]

    def outer(text: str) -> Outer:
        return Outer(text=text, inner=Inner(text), both=(text, Inner(text)))

    runs = []

    @rpcfw.service("tests.Once")
    class Once:
        async def make(self) -> Outer:
            runs.append(1)
            return outer("a")

    async with (
        rpcfw.serve(Once(), middleware=[one_tenant_cache(store=MemoryIdempotencyStore())]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = rpcfw.with_options(client.stub(Once), metadata={":key": "one"})
        assert [await stub.make(), await stub.make()] == [outer("<a>")] * 2
    assert runs == [1]


def unless_binary(text: str, info: pydantic.SerializationInfo) -> object:
    return json.loads(text) if info.mode_is_json() else text


EXACT = {
    "datetime": (
        datetime.datetime,
        lambda at: f"{at:%Y}",
        datetime.datetime(2027, 3, 1, tzinfo=datetime.UTC),
    ),
    "decimal": (Decimal, float, Decimal("12345678901234567.89")),
    "list": (list[str], ",".join, ["a", "b"]),
    "text with a test of the mode": (str, unless_binary, "[1]"),
}


@WAYS
@pytest.mark.parametrize("kind", EXACT)
async def test_a_format_for_json_leaves_other_values_exact(way, kind):
    cls, write, value = EXACT[kind]
    declared = Annotated[cls, PlainSerializer(write, when_used="json")]
    assert await round_trip(way, declared, value) == ([value] * 2, [value] * 2)
    assert json_encoder(declared)(value) != json_encoder(cls)(value)


def test_a_serializer_that_reveals_a_secret_in_json_does_not_reveal_it_natively():
    reveal = PlainSerializer(pydantic.SecretStr.get_secret_value, when_used="json")
    assert NUMBER.encode() not in plan_of(Annotated[pydantic.SecretStr, reveal]).encode(
        pydantic.SecretStr(NUMBER)
    )
