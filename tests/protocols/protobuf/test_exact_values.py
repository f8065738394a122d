"""Values arrive unchanged in protobuf messages or are rejected, also if the peer has another version of a class."""

import datetime
import decimal
import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any

import pydantic
import pytest
from google.protobuf.message_factory import GetMessageClass
from typing_extensions import TypeAliasType, TypedDict

import rpcfw
from rpcfw._core.codec import MessageError
from rpcfw._core.interface.declare import spec_of
from rpcfw._protocols.grpc.client.dynamic import DynamicMethod
from rpcfw._protocols.protobuf.descriptors import describe
from rpcfw._protocols.protobuf.method import proto_method


def method_of(declared: Any, parameter: Any = None) -> Any:
    async def echo(self, value): ...

    echo.__annotations__ = {"value": parameter or declared, "return": declared}
    return spec_of(rpcfw.service(type("Values", (), {"echo": echo}))).methods["echo"]


def codec_of(declared: Any) -> Any:
    codec = proto_method(method_of(declared))
    return codec.described or codec


def received(value: Any, sender: Any, receiver: Any = None) -> list[Any]:
    """Return a value as it arrives in an argument and in a result."""
    writer, reader = codec_of(sender), codec_of(receiver or sender)
    return [
        *reader.decode_request(writer.encode_request((value,))),
        reader.decode_result(writer.encode_result(value)),
    ]


def foreign_request(method: Any, data: bytes) -> Any:
    """Parse a request as a program does that only has the .proto file."""
    return GetMessageClass(describe(method)[0].input_type).FromString(data)


class Row(pydantic.BaseModel, extra="allow"):
    name: str
    count: int
    note: str | None


class Currency(enum.Enum):
    USD = "usd"
    EUR = "eur"


class Order(pydantic.BaseModel):
    days: int = 5
    currency: Currency = Currency.EUR
    tax: decimal.Decimal = decimal.Decimal("0.19")
    keep: datetime.timedelta = datetime.timedelta(days=30)
    size: tuple[int, int] = (1, 2)
    id: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)


def test_required_fields_that_are_unset_keep_their_values():
    row = Row.model_construct(set(), name="Ada", count=0, note=None)
    for each in received(row, Row):
        assert (each.model_dump(), each.model_fields_set) == (row.model_dump(), set())


@pytest.mark.parametrize("number", [0, 1])
def test_an_unset_field_with_the_default_none_keeps_its_value(number):
    model = pydantic.create_model("Model", id=(int | None, None))
    for each in received(model.model_construct(set(), id=number), model):
        assert (each.id, each.model_fields_set) == (number, set())


def test_arguments_omit_only_built_in_defaults():
    method = method_of(Order)
    order = foreign_request(method, proto_method(method).encode_request((Order(),))).value
    assert [field.name for field, _ in order.ListFields()] == ["currency", "tax", "keep", "size", "id"]
    assert [each.model_fields_set for each in received(Order(), Order)] == [set(), set()]


def test_stream_items_contain_all_defaults():
    method = method_of(Order, AsyncIterator[Order])
    data = proto_method(method).encode_item(Order())
    assert foreign_request(method, data).value.days == 5
    assert proto_method(method).decode_item(data).model_fields_set == set()


def test_a_field_is_set_if_another_server_assigns_it_and_returns_the_request():
    method = method_of(Order)
    order = foreign_request(method, proto_method(method).encode_request((Order(),))).value
    order.id = "assigned"
    assert (
        proto_method(method).decode_result(order.SerializeToString()).model_dump(exclude_unset=True)["id"]
        == "assigned"
    )


def test_the_error_for_an_extra_field_names_it():
    with pytest.raises(MessageError, match=r"value\.tweet_id: protobuf cannot"):
        received(Row(name="a", count=1, note=None, tweet_id=2**60), Row)


HexText = Annotated[bytes, pydantic.PlainSerializer(bytes.hex)]
Hex = Annotated[
    HexText, pydantic.BeforeValidator(lambda value: bytes.fromhex(value) if type(value) is str else value)
]


class File(pydantic.BaseModel):
    data: Hex


@pytest.mark.parametrize(("declared", "value"), [(Hex, b"ab"), (HexText, b"ab"), (File, File(data=b"ab"))])
def test_bytes_that_a_serializer_writes_as_text_are_rejected(declared, value):
    with pytest.raises(MessageError, match="text in a bytes field"):
        received(value, declared)


@pytest.mark.parametrize("encoding", ["utf8", "base64", "hex"])
def test_bytes_that_pydantic_writes_as_text_arrive_unchanged(encoding):
    class Blob(pydantic.BaseModel, ser_json_bytes=encoding, val_json_bytes=encoding):
        data: bytes

        @pydantic.model_serializer(mode="wrap", when_used="json")
        def write(self, handler):
            return handler(self)

    assert [each.data for each in received(Blob(data=b"???>"), Blob)] == [b"???>"] * 2


class Transfer(TypedDict):
    cents: int
    note: str | None


@pytest.mark.parametrize(
    ("declared", "value", "problem"),
    [
        (Transfer, {"note": "a"}, "cents: a required value is missing"),
        (Transfer, {"cents": 1}, "note: a required value is missing"),
        (tuple[float, float], (59.9,), "with 2 values, got 1"),
    ],
)
def test_a_missing_required_value_is_rejected(declared, value, problem):
    with pytest.raises(MessageError, match=problem):
        codec_of(declared).encode_request((value,))


class Open(pydantic.BaseModel, extra="allow"):
    pass


def test_an_extra_field_fills_the_field_that_the_receiver_declares():
    newer = pydantic.create_model(
        "Open", __base__=Open, phone=(str | None, None), age=(int, ...), row=(Row | None, None)
    )
    for each in received(Open(phone="123", age=4), Open, newer):
        assert each.model_dump(exclude_unset=True) == {"phone": "123", "age": 4}
    with pytest.raises(MessageError, match="row: an extra field cannot"):
        received(Open(row={"name": "a"}), Open, newer)


class Change(pydantic.BaseModel):
    email: str | None = None
    roles: list[str] = []
    limit: int | None = 10


def test_the_generic_client_sends_an_explicit_none_or_empty_list():
    method, change = method_of(Change), {"email": None, "roles": [], "limit": None}
    data = DynamicMethod(describe(method)[0]).encode_request((change,))
    assert proto_method(method).decode_request(data)[0].model_dump(exclude_unset=True) == change


Tree = TypeAliasType("Tree", "list[Tree] | Change")
Json = TypeAliasType("Json", "dict[str, Json] | list[Json] | int | float")
Loose = TypeAliasType("Loose", "list[Loose] | dict[str, Any]")


@pytest.mark.slow
def test_a_recursive_alias_keeps_unset_fields_and_whole_floats():
    for each in received([[Change(limit=10)]], Tree):
        assert each[0][0].model_fields_set == {"limit"}
    for each in received({"a": [2.0, 2, {"b": 0.0}]}, Json):
        assert repr(each) == "{'a': [2.0, 2, {'b': 0.0}]}"
    assert received([{"a": Change()}], Loose) == [[{"a": Change().model_dump()}]] * 2


Required = pydantic.create_model("Options", notify=(bool, ...), days=(int, ...))
Defaults = pydantic.create_model("Options", notify=(bool | None, None), days=(int, 5))


def test_a_zero_keeps_its_value_if_the_receiver_has_added_a_default():
    for each in received(Required(notify=False, days=0), Required, Defaults):
        assert each.model_dump(exclude_unset=True) == {"notify": False, "days": 0}


def test_an_omitted_default_is_rejected_if_the_receiver_has_removed_it():
    with pytest.raises(MessageError, match="days: a required value is missing"):
        received(Defaults(notify=True), Defaults, Required)
