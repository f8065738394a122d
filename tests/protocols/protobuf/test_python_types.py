"""Python interfaces as protobuf messages: the type mapping, validation and limits."""

import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Protocol, TypedDict

import msgspec
import pydantic
import pytest
from google.protobuf.message_factory import GetMessageClass

import rpcfw
from rpcfw._core.codec import MessageError
from rpcfw._protocols.protobuf.method import NO_ITEM, MessageTooLarge, proto_method

NOW = datetime.datetime(2024, 5, 6, 7, 8, 9, 123456, tzinfo=datetime.UTC)


class Color(enum.Enum):
    RED = "red"
    UNSPECIFIED = "other"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Line:
    sku: str
    count: int = 1


@dataclasses.dataclass
class PrivateLine(Line):
    cost: int = 7


@dataclasses.dataclass(kw_only=True)
class Tree:
    children: "list[Tree]" = dataclasses.field(default_factory=list)
    left: "Tree | None" = None
    limit: int | None = 5
    tags: list[str] = dataclasses.field(default_factory=lambda: ["new"])


class Cat(msgspec.Struct, tag=True, rename="camel"):
    lives_left: int = 9


class Dog(msgspec.Struct, tag=True):
    name: str


class Point(NamedTuple):
    x: int
    y: int = 3


class Patch(TypedDict):
    name: NotRequired[str | None]
    size: NotRequired[int]


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: Annotated[str, pydantic.Field(min_length=4)]
    at: datetime.datetime = NOW
    wait: datetime.timedelta = datetime.timedelta(seconds=1)


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"
    url: pydantic.HttpUrl | None = None
    amount: decimal.Decimal = decimal.Decimal(0)


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr
    key: pydantic.SecretBytes


class OutOfStock(rpcfw.ServiceError):
    sku: str
    left: int = 0


def echo(declared):
    @rpcfw.service("test.Echo")
    class Echo(Protocol):
        async def say_it(self, value: declared) -> declared: ...

    return proto_method(rpcfw.spec_of(Echo).methods["say_it"])


def request(method, **fields):
    return GetMessageClass(method.descriptor.input_type)(**fields).SerializeToString()


@rpcfw.service("shop.v1.Orders")
class Orders(Protocol):
    @rpcfw.method(raises=[OutOfStock, KeyError])
    async def place(
        self, line: Line, count: int = 3, note: str | None = "none", color: Color = Color.RED
    ) -> Line: ...
    async def upload(self, chunks: AsyncIterator[int | None], name: str) -> None: ...
    def relay(self, lines: AsyncIterator[Line]) -> AsyncIterator[int]: ...


def orders(name):
    return proto_method(rpcfw.spec_of(Orders).methods[name])


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "values"),
    [
        (int, [0, -(2**63), 2**63 - 1]),
        (float, [0.0, float("inf")]),
        (bool, [True, False]),
        (str, ["", "é"]),
        (bytes, [b"", b"\xff"]),
        (bytearray, [bytearray(b"a")]),
        (None, [None]),
        (datetime.datetime, [NOW, NOW.replace(year=1)]),
        (datetime.timedelta, [datetime.timedelta(0), datetime.timedelta(seconds=-1.5)]),
        (datetime.date, [NOW.date()]),
        (datetime.time, [NOW.time()]),
        (decimal.Decimal, [decimal.Decimal("1.10")]),
        (uuid.UUID, [uuid.UUID(int=5)]),
        (Color, list(Color)),
        (Access, [Access(0), Access.READ | Access.WRITE]),
        (Literal["a", "A", "", 1, None], ["a", "A", "", 1, None]),
        (int | None, [None, 0]),
        (list[int] | None, [None, [], [0]]),
        (list[list[int | None]], [[], [[], [None, 0]]]),
        (set[str], [{"a", "b"}]),
        (tuple[int, ...], [(1, 2)]),
        (tuple[int, str | None], [(0, None), (1, "")]),
        (dict[str, list[Line]], [{"": [], "a": [Line("x")]}]),
        (dict[int, Any], [{1: None, 2: {}}]),
        (dict[uuid.UUID, Color], [{uuid.UUID(int=1): Color.RED}]),
        (dict[float, bool], [{1.5: False}]),
        (dict[Color, datetime.datetime], [{Color.RED: NOW}]),
        (dict[datetime.datetime, int], [{NOW: 1}]),
        (int | float | str | list[int] | None, [0, 0.0, "", [], None]),
        (Any, [None, 1, 1.5, "", [], {}, {"a": [True, None, {}]}]),
        (Line, [Line("", 0)]),
        (Tree, [Tree(), Tree(children=[Tree(limit=None, tags=[])], left=Tree(limit=0))]),
        (Cat | Dog, [Cat(0), Dog("")]),
        (Point, [Point(0, 0)]),
        (Patch, [{}, {"name": None}, {"name": "", "size": 0}]),
        (
            Card | Cash,
            [Card(number="1234"), Cash(url="https://example.com/", amount=decimal.Decimal("2.50"))],
        ),
    ],
    ids=lambda value: "values" if isinstance(value, list) else str(value),  # the order of a set varies
)
def test_values_survive_a_round_trip(declared, values):
    method = echo(declared)
    for value in values:
        for received in (
            *method.decode_request(method.encode_request((value,))),
            method.decode_result(method.encode_result(value)),
        ):
            assert (received, type(received)) == (value, type(value))


def test_names_follow_the_conventions_of_protobuf():
    method = echo(int)
    assert method.path == "/test.Echo/SayIt"
    assert method.descriptor.input_type.full_name == "test.SayItRequest"
    assert method.descriptor.output_type.full_name == "test.SayItResponse"
    assert orders("place").descriptor.output_type.full_name == "shop.v1.Line"


def test_absent_fields_get_their_python_defaults():
    method = orders("place")
    assert method.decode_request(request(method, line={})) == (Line("", 1), 3, "none", Color.RED)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "value", "problem"),
    [
        (list[Line], [Line("a", 2**63)], "value.count: .*out of range"),
        (Line, Line(None), "sku: None is not allowed"),
        (list[str], "abc", "expected a list"),
        (datetime.datetime, NOW.replace(tzinfo=None), "naive datetime; use `value.replace"),
        (datetime.timedelta, datetime.timedelta.max, "10,000 years"),
        (Any, 2**53 + 1, r"2\*\*53"),
        (Any, {"a": b""}, "untyped bytes"),
        (Any, {1: 2}, "must be strings"),
        (Color, "blue", "not a value of Color"),
    ],
    ids=str,
)
def test_a_value_that_protobuf_cannot_carry_is_rejected(declared, value, problem):
    with pytest.raises(MessageError, match=problem):
        echo(declared).encode_request((value,))


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "fields", "problem"),
    [
        (Annotated[int, msgspec.Meta(gt=0)], {}, "value"),
        (Card, {"value": {"number": "1"}}, "number"),
        (Line, {}, "value: a required value is missing"),
        (Color, {}, "value: a required value is missing"),
        (Color, {"value": 9}, "9 is not a value of Color"),
        (uuid.UUID, {"value": "x"}, "value: invalid UUID: 'x'"),
        (datetime.datetime, {"value": {"seconds": 2**60}}, "value"),
        (int | str, {"value": {}}, "not a member of the union"),
    ],
    ids=str,
)
def test_invalid_arguments_are_rejected(declared, fields, problem):
    method = echo(declared)
    with pytest.raises(MessageError, match=problem):
        method.decode_request(request(method, **fields))


def test_malformed_data_is_rejected():
    with pytest.raises(MessageError, match=r"not a valid test\.SayItRequest"):
        echo(str).decode_request(b"\x0a\x05a")


def test_results_are_reduced_to_the_declared_class():
    method = echo(Line)
    assert method.encode_result(PrivateLine("a")) == method.encode_result(Line("a"))
    assert method.encode_result({"sku": "a", "count": 1}) == method.encode_result(Line("a"))


def test_secrets_are_sent_in_arguments_and_masked_in_results():
    method, login = echo(Login), Login(password="hunter2", key=b"hunter3")
    assert method.decode_request(method.encode_request((login,))) == (login,)
    assert b"hunter" not in method.encode_result(login)


def test_the_first_message_of_a_client_stream_carries_the_other_arguments():
    method = orders("upload")
    first = method.encode_request((object(), "a.txt"))
    assert method.has_header
    assert (method.decode_request(first), method.decode_item(first)) == (("a.txt",), NO_ITEM)
    assert [method.decode_item(method.encode_item(item)) for item in (0, None)] == [0, None]
    relay = orders("relay")
    assert not relay.has_header
    assert relay.decode_item(relay.encode_item(Line("a"))) == Line("a")


def test_declared_errors_are_messages():
    method = orders("place")
    name, data = method.encode_error(OutOfStock(sku="a", left=2))
    error = method.decode_error(name, data)
    assert (name, type(error), error.sku, error.left) == ("shop.v1.OutOfStock", OutOfStock, "a", 2)
    assert method.decode_error(*method.encode_error(KeyError("a", 1))).args == ("a", 1)
    assert method.decode_error("shop.v1.Line", b"") is None


def test_json_uses_the_mapping_of_protobuf():
    method = echo(int)
    assert method.decode_request(method.request_from_json(b'{"value": "7", "other": 1}')) == (7,)
    assert method.result_to_json(method.encode_result(7)) == b'{"value": "7"}'
    with pytest.raises(MessageError, match="not a valid"):
        method.request_from_json(b'{"value": "x"}')


def test_a_message_that_expands_hugely_is_rejected():
    with pytest.raises(MessageTooLarge):
        echo(list[Line]).decode_request(b"\x0a\x00" * 2**20)
    nested = echo(list[list[Line]])
    with pytest.raises(MessageTooLarge):
        nested.decode_request((b"\x0a\x7e" + b"\x0a\x00" * 63) * 16384)


def test_a_large_message_with_few_items_is_accepted():
    method, lines = echo(list[Line]), [Line("\x0a\x00" * 2**19)]
    assert method.decode_request(method.encode_request((lines,))) == (lines,)


def test_a_field_name_that_protobuf_cannot_carry_is_rejected():
    with pytest.raises(rpcfw.InterfaceError, match=r"test.Echo/say_it: Row has the field 'first name'"):
        echo(TypedDict("Row", {"first name": str}))


def test_methods_with_the_same_grpc_name_are_rejected():
    @rpcfw.service
    class Clash(Protocol):
        async def get_a(self) -> None: ...
        async def getA(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="gRPC name GetA"):
        proto_method(rpcfw.spec_of(Clash).methods["get_a"])


@pytest.mark.parametrize("size", [65_535, 65_536, 2**21 - 1, 2**21])
def test_a_large_bytes_result_is_encoded_as_protobuf_would(size):
    @rpcfw.service
    class Blobs:
        async def get(self) -> bytes: ...

    codec, data = proto_method(rpcfw.spec_of(Blobs).methods["get"]), b"x" * size
    expected = GetMessageClass(codec.descriptor.output_type)(value=data).SerializeToString()
    assert codec.encode_result(data) == expected


def test_a_protobuf_message_in_place_of_a_dataclass_is_named():
    message = GetMessageClass(echo(Line).descriptor.output_type)(sku="a")
    with pytest.raises(MessageError, match=r"got Line.*Line is a protobuf message"):
        echo(list[Line]).encode_request(([message],))


@dataclasses.dataclass
class Wide:
    name: str
    line: Line
    tags: set[str]
    lines: list[Line]
    counts: dict[str, int]
    note: str | None = None
    size: int = 4


def test_a_message_with_many_unset_fields_gets_new_containers_and_its_defaults():
    method = echo(Wide)
    data = request(method, value={"line": {}})
    (first,), (second,) = method.decode_request(data), method.decode_request(data)
    assert first == Wide("", Line(""), set(), [], {})
    assert first.lines is not second.lines
    for value in (first, Wide("a", Line("b"), {"c"}, [Line("d")], {"e": 0}, "", 0)):
        assert method.decode_result(method.encode_result(value)) == value
    with pytest.raises(MessageError, match="line: a required value is missing"):
        method.decode_result(b"")
