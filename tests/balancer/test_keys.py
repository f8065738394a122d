"""Deriving a balancing key from a call."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import enum
import functools
import uuid
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import numpy as np
import pydantic
import pytest
from google.protobuf import api_pb2, struct_pb2

import rpcfw
import rpcfw.blocking
from rpcfw._core.call import Call
from rpcfw.balancer import ConsistentHash, by_argument, by_metadata
from rpcfw.generic import generic_stub
from rpcfw.router import Canary, Sticky
from tests.balancer.nodes import METHODS, PLAIN, Keyed, Other, keyed, plain


@dataclasses.dataclass
class Point:
    x: int
    y: int


class Model(pydantic.BaseModel):
    tags: set[str]


class Colour(enum.Enum):
    RED = "red"


def pair(one: str, two: Any) -> Call:
    return Call(METHODS["pair"], (one, two))


def test_the_key_is_the_argument_of_that_name() -> None:
    assert by_argument("user")(keyed("ada")) == b"ada"
    assert by_argument("two")(pair("x", b"raw")) == b"raw"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (7, b"7"),
        (Colour.RED, b"red"),
        (uuid.UUID(int=5), b"00000000-0000-0000-0000-000000000005"),
        (Point(1, 2), b'{"x":1,"y":2}'),
        ({"b": 1, "a": 2}, b'{"a":2,"b":1}'),
        ({"c", "a", "b"}, b'["a","b","c"]'),
        (datetime.date(2024, 5, 1), b'"2024-05-01"'),
        (Model(tags={"x"}), b'{"tags":["x"]}'),
    ],
)
def test_a_value_has_the_same_key_in_every_process(value: object, expected: bytes) -> None:
    assert by_argument("two")(pair("", value)) == expected


def test_several_arguments_are_distinguished() -> None:
    key = by_argument("one", "two")
    assert key(pair("ab", "c")) != key(pair("a", "bc"))
    assert key(pair("ab", "c")) == key(pair("ab", "c"))


def test_a_call_that_lacks_the_argument_has_no_key() -> None:
    assert by_argument("user")(PLAIN) is None
    assert by_argument("one", "user")(pair("a", "b")) is None
    assert by_argument("two")(pair("a", None)) is None


def test_a_value_that_cannot_be_a_key_is_reported() -> None:
    with pytest.raises(TypeError, match="as a routing key because it is not JSON serializable"):
        by_argument("two")(pair("a", asyncio.Lock()))


def test_the_key_is_the_metadata_of_that_name() -> None:
    assert by_metadata("tenant")(plain({"tenant": "shop"})) == b"shop"
    assert by_metadata("tenant")(plain({"tenant": b"\x00"})) == b"\x00"
    assert by_metadata("tenant")(PLAIN) is None


def test_names_that_no_call_can_have_are_rejected() -> None:
    with pytest.raises(ValueError, match="at least one argument"):
        by_argument()
    with pytest.raises(ValueError, match=r"must be a non-empty lowercase string, got 'Tenant'"):
        by_metadata("Tenant")


class Holder(pydantic.BaseModel):
    value: Any

    @functools.cached_property
    def cached(self) -> int:
        return 1


class Packed(msgspec.Struct):
    value: Any


@dataclasses.dataclass(frozen=True)
class Traced:
    user: str
    trace: int = dataclasses.field(compare=False)


NOON = datetime.datetime(2024, 5, 1, 12, tzinfo=datetime.UTC)
IN_OSLO = NOON.astimezone(datetime.timezone(datetime.timedelta(hours=2)))
EQUAL = [
    (NOON, IN_OSLO),
    (NOON.timetz(), IN_OSLO.timetz()),
    (1, 1.0),
    (1, True),
    (0.0, -0.0),
    (100, Decimal("1E+2")),
    (2**70 + 1, Decimal(2**70 + 1)),
    (Decimal("1.5"), Decimal("1.50")),
    (1.5, Decimal("1.5")),
    (b"raw", bytearray(b"raw")),
    ({0, 8}, {8, 0}),  # they collide, so each set iterates in its own order
    ({(1, NOON), "a"}, frozenset({"a", (1.0, IN_OSLO)})),
    ({1: "a", 2: "b"}, {2.0: "b", 1: "a"}),
    (Traced("ada", 1), Traced("ada", 2)),
]


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: [x], lambda x: Holder(value=x), Packed])
@pytest.mark.parametrize(("one", "other"), EQUAL)
def test_equal_values_have_the_same_key(one, other, wrap) -> None:
    assert wrap(one) == wrap(other)
    key = by_argument("two")
    assert key(pair("", wrap(one))) == key(pair("", wrap(other))) != key(pair("", wrap("another")))


def test_a_cached_property_is_not_part_of_the_key() -> None:
    key, holder = by_argument("two"), Holder(value=1)
    assert holder.cached
    assert key(pair("", holder)) == key(pair("", Holder(value=1)))


class Account(msgspec.Struct, rename="camel"):
    user_id: int

    @property
    def shard(self) -> int:
        return self.user_id % 4


def test_a_renamed_field_keeps_its_key() -> None:
    assert by_argument("two")(pair("", Account(7))) == b'{"userId":7}'


def test_an_excluded_field_is_not_part_of_the_key() -> None:
    class Search(pydantic.BaseModel):
        sku: str
        trace: int = pydantic.Field(exclude=True)

    assert by_argument("two")(pair("", Search(sku="tea", trace=1))) == b'{"sku":"tea"}'


class Opaque:
    def __init__(self, text: str) -> None:
        self.text = text


class Serialized(pydantic.BaseModel, arbitrary_types_allowed=True):
    value: Opaque

    @pydantic.field_serializer("value")
    def text_of(self, value: Opaque) -> str:
        return value.text


@pytest.mark.parametrize(
    "create",
    [
        lambda text: Holder(value=pydantic.HttpUrl(f"https://{text}.example")),
        lambda text: Holder(value=pydantic.SecretStr(text)),
        lambda text: Holder(value=np.array([ord(text)])),
        lambda text: Serialized(value=Opaque(text)),
        lambda text: struct_pb2.Struct(fields={text: struct_pb2.Value(number_value=1)}),
    ],
)
def test_the_types_of_other_libraries_are_keys(create) -> None:
    key = by_argument("two")
    assert key(pair("", create("a"))) == key(pair("", create("a"))) != key(pair("", create("b")))


class Query(TypedDict):
    origin: Point | None


@rpcfw.service("tests.Paths")
class Paths:
    async def find(self, request: Query) -> None: ...

    async def describe(self, request: api_pb2.Api) -> None: ...

    async def count(self, request: int) -> None: ...

    async def pay(self, account: Account) -> None: ...

    async def loose(self, options: dict[str, Any]) -> None: ...


API = api_pb2.Api(name="shop", source_context={"file_name": "shop.proto"})


@pytest.mark.parametrize(
    ("path", "method", "value", "expected"),
    [
        ("request.origin.x", "find", {"origin": Point(7, 8)}, b"7"),
        ("request.origin.x", "find", {"origin": None}, None),
        ("request.origin.x", "describe", API, None),
        ("request.name", "describe", API, b"shop"),
        ("request.name", "count", 7, None),
        ("options.user.title", "loose", {"user": "ada"}, None),
        ("request.source_context.file_name", "describe", API, b"shop.proto"),
        ("request.source_context.file_name", "describe", api_pb2.Api(), None),
        ("options.user.id", "loose", {"user": {"id": 7}}, b"7"),
        ("account.user_id", "pay", Account(7), b"7"),
        ("account.shard", "pay", Account(7), b"3"),
        ("options.items", "loose", {}, None),
    ],
)
async def test_a_dotted_path_reaches_a_field(path, method, value, expected) -> None:
    key = by_argument(path)
    assert key(Call(rpcfw.spec_of(Paths).methods[method], (value,))) == expected
    async with rpcfw.connect("tcp://127.0.0.1:1", balancer=ConsistentHash(key)) as client:
        client.stub(Paths)


@pytest.mark.parametrize(
    "options",
    [
        lambda key: {"balancer": ConsistentHash(key)},
        lambda key: {"cluster": rpcfw.ClusterOptions(routers=[Sticky(key)])},
        lambda key: {"cluster": rpcfw.ClusterOptions(routers=[Canary({"2.0": 0.1}, key=key)])},
    ],
)
@pytest.mark.parametrize(
    ("interface", "names"),
    [
        (Keyed, ["user_id"]),
        (Keyed, ["user", "one"]),
        (Keyed, ["user.id"]),
        (Paths, ["request.origin.z"]),
        (Paths, ["account.userId"]),
        (Paths, ["request.source_context.name"]),
    ],
)
async def test_a_key_that_no_method_has_is_rejected(options, interface, names) -> None:
    async with rpcfw.connect("tcp://127.0.0.1:1", **options(by_argument(*names))) as client:
        with pytest.raises(rpcfw.InterfaceError, match=f"by_argument.*{names[0]}.* no method of tests"):
            client.stub(interface)


def test_a_blocking_stub_checks_the_key() -> None:
    with rpcfw.blocking.connect("tcp://127.0.0.1:1", balancer=ConsistentHash(by_argument("user"))) as client:
        client.stub(Keyed)
        with pytest.raises(rpcfw.InterfaceError, match=r"no method of tests\.Other"):
            client.stub(Other)


async def test_a_generic_stub_checks_the_key_but_reflection_needs_none() -> None:
    async with rpcfw.serve(Paths()) as server:
        async with rpcfw.connect(
            server.endpoint, balancer=ConsistentHash(by_argument("request.x"))
        ) as client:
            await (await generic_stub(client, "tests.Paths")).call("count", request=1)
        async with rpcfw.connect(server.endpoint, balancer=ConsistentHash(by_argument("user"))) as client:
            with pytest.raises(rpcfw.InterfaceError, match="their parameters are account, options, request"):
                await generic_stub(client, "tests.Paths")


async def test_a_function_around_the_key_lets_a_client_call_services_without_it() -> None:
    key = by_argument("user")
    async with rpcfw.serve(Paths()) as server:
        balancer = ConsistentHash(lambda call: key(call))  # noqa: PLW0108  # this is what the error advises
        async with rpcfw.connect(server.endpoint, balancer=balancer) as client:
            await client.stub(Paths).count(1)
