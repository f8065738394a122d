"""A pydantic dataclass in `Any` keeps its serializers, and a result omits its excluded fields."""

import collections
import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated, Any

import httpx
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

import rpcfw
from rpcfw._core.codec import MessageError, json_encoder, plan_of
from rpcfw._core.codec.plan import plan_of_items
from rpcfw._core.method_codec import ErrorCodec, codec_of
from rpcfw._core.result_copy import decode_copy, encode_copy, encode_copy_for_json
from rpcfw._core.tree import node_of
from rpcfw._protocols.http.parts.exclusion import Exclusion
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.values.test_ignored_declarations import returning, taking

SECRET = "5f4dcc3b"


@pydantic.dataclasses.dataclass
class Excluding:
    name: str = "ann"
    password: str = Field(SECRET, exclude=True)


@pydantic.dataclasses.dataclass
class Masking:
    name: str = "ann"
    password: str = SECRET

    @pydantic.field_serializer("password")
    def _mask(self, password: str) -> str:
        return f"{len(password)} characters"


@pydantic.dataclasses.dataclass(slots=True)
class Annotating:
    name: str = "ann"
    password: Annotated[str, pydantic.PlainSerializer(lambda _: "***")] = SECRET


@pydantic.dataclasses.dataclass
class MaskingJson:
    name: str = "ann"
    password: str = SECRET

    @pydantic.field_serializer("password", when_used="json")
    def _mask(self, password: str) -> str:
        return "***"


@pydantic.dataclasses.dataclass
class WritingJson:
    password: str = SECRET

    @pydantic.model_serializer(when_used="json")
    def _write(self) -> dict[str, str]:
        return {"name": "ann"}


@pydantic.dataclasses.dataclass
class ExcludingAndMaskingJson(MaskingJson):
    token: str = Field(SECRET, exclude=True)


class InheritingJson(MaskingJson):
    pass


@dataclasses.dataclass
class Inheriting(Excluding):
    password: str = SECRET


@dataclasses.dataclass(frozen=True)
class Box:
    data: Any


class StructBox(msgspec.Struct, frozen=True):
    data: Any


class ModelBox(BaseModel):
    data: Any


class OpenModel(BaseModel, extra="allow"):
    pass


JSON_USERS = [MaskingJson, WritingJson, ExcludingAndMaskingJson, InheritingJson]
USERS = pytest.mark.parametrize("cls", [Excluding, Masking, Annotating, Inheriting, *JSON_USERS])
PLACES = {
    "dict": (dict[str, Any], lambda user: {"a": 1, "users": [user] * 20}),
    "any": (Any, lambda user: user),
    "other collections": (Any, lambda user: collections.OrderedDict(a=collections.deque([user]))),
    "dataclass": (Box, Box),
    "struct": (list[StructBox], lambda user: [StructBox(user)]),
    "model": (ModelBox, lambda user: ModelBox(data=user)),
    "extra field": (OpenModel, lambda user: OpenModel(data=user)),
    "stand-in": (Box, lambda user: {"data": user}),
    "undeclared classes": (dict[str, Any], lambda user: {"a": Box(StructBox(ModelBox(data=user)))}),
    "undeclared struct": (dict[str, Any], lambda user: {"a": StructBox(user)}),
}


def encoders(declared):
    protobuf = proto_method(rpcfw.spec_of(type(returning(declared))).methods["me"])
    return [
        plan_of(declared).encode,
        json_encoder(declared),
        Exclusion(unset=False, none=True).encoder(node_of(declared)),
        (protobuf.described or protobuf).encode_result,
    ]


def assert_hidden(data):
    assert b"ann" in data
    assert SECRET.encode() not in data


@USERS
@pytest.mark.parametrize("place", PLACES)
def test_every_format_hides_the_field(cls, place):
    declared, around = PLACES[place]
    user = cls()
    value = around(user)
    for encode in encoders(declared) * 2:
        assert_hidden(encode(value))
    assert value == around(cls())


@USERS
@pytest.mark.parametrize("place", PLACES)
def test_a_copy_of_the_result_hides_it_too(cls, place):
    declared, around = PLACES[place]
    copy = encode_copy(declared, around(cls()))
    assert_hidden(plan_of(declared).encode(decode_copy(declared, copy)))
    assert_hidden(encode_copy_for_json(declared, around(cls()), copy) or copy)


@pytest.mark.parametrize("stored", [False, True])
def test_a_declared_error_hides_it_too(stored):
    refused = dataclasses.make_dataclass("Refused", [("user", Any)], bases=(Exception,))
    assert_hidden(ErrorCodec(refused, stored=stored).encode(refused(Excluding())))


def test_a_declared_error_hides_it_over_grpc():
    class Refused(rpcfw.ServiceError):
        user: Any

    @rpcfw.service
    class Users:
        @rpcfw.method(raises=[Refused])
        async def me(self) -> None: ...

    _, data = proto_method(rpcfw.spec_of(Users).methods["me"]).encode_error(Refused(Excluding()))
    assert_hidden(data)


def test_a_declared_dataclass_beside_it_is_serialized_once():
    declared, value = tuple[Masking, Any], (Masking(), Masking())
    sent = {"name": "ann", "password": "8 characters"}
    for each in (value, decode_copy(declared, encode_copy(declared, value))):
        assert msgspec.msgpack.decode(plan_of(declared).encode(each)) == [sent, sent]
        assert msgspec.json.decode(json_encoder(declared)(each)) == [sent, sent]


def test_its_other_fields_keep_their_types_and_name_no_union_member():
    @pydantic.dataclasses.dataclass
    class Mixed(MaskingJson):
        data: bytes = b"\xff"
        box: Box | Masking = Box(1)

    sent = {"name": "ann", "password": "***", "data": b"\xff", "box": {"data": 1}}
    assert msgspec.msgpack.decode(plan_of(Any).encode(Mixed())) == sent


@pytest.mark.parametrize("base", [Masking, Excluding])
def test_a_subclass_with_more_fields_must_be_a_pydantic_dataclass(base):
    standard = dataclasses.make_dataclass("Admin", [("level", int, 3)], bases=(base,))

    @pydantic.dataclasses.dataclass
    class Admin(base):
        level: int = 3

    declared = dict[str, Any]
    for encode in [*encoders(declared), lambda value: encode_copy(declared, value)]:
        with pytest.raises(
            MessageError, match=r"level.*decorate Admin with pydantic\.dataclasses\.dataclass"
        ):
            encode({"user": standard()})
        assert_hidden(encode({"user": Admin()}))
        assert b"level" in encode({"user": Admin()})


@pytest.mark.parametrize(
    ("setting", "data", "text"),
    [("utf8", b"ab", "ab"), ("base64", b"ab", "YWI="), ("base64", b"\xff", "_w==")],
)
def test_its_settings_decide_the_json_of_bytes(setting, data, text):
    @pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(ser_json_bytes=setting))
    class File(Masking):
        content: bytes = data

    assert msgspec.json.decode(json_encoder(dict[str, Any])({"a": File()}))["a"]["content"] == text


def test_other_records_are_sent_as_they_are():
    @pydantic.dataclasses.dataclass
    class Aliased:
        full_name: str = Field("ann", alias="fullName")

    value = {"a": Aliased(), "b": Box(1), "c": StructBox(2)}
    assert plan_of(dict[str, Any]).encode(value) == msgspec.msgpack.encode(value)
    assert json_encoder(dict[str, Any])(value) == msgspec.json.encode(value)


async def test_callers_receive_what_pydantic_writes():
    users = {"a": Excluding(), "b": Masking(), "c": MaskingJson()}
    sent = pydantic.TypeAdapter(dict[str, Any]).dump_python(users, mode="json")

    @rpcfw.service("tests.Users")
    class Users:
        async def find(self) -> dict[str, Any]:
            return users

        async def watch(self) -> AsyncIterator[dict[str, Any]]:
            yield users

    async with rpcfw.serve(Users(), protocols=[Http(), Grpc()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                assert await client.stub(Users).find() == sent
                assert [each async for each in client.stub(Users).watch()] == [sent]
        async with httpx.AsyncClient(verify=False) as web:
            assert (await web.post(f"http://{address}/tests.Users/find", json={})).json() == sent


def request_encoders(declared):
    spec = rpcfw.spec_of(type(taking(declared))).methods["take"]
    return [
        lambda value: codec_of(spec).encode_arguments((value,)),
        lambda value: proto_method(spec).encode_request((value,)),
        plan_of_items(declared, is_request=True).encode,
    ]


@pytest.mark.parametrize("cls", [Masking, Annotating, MaskingJson, WritingJson, InheritingJson])
@pytest.mark.parametrize("place", PLACES)
def test_its_serializers_run_in_a_request(cls, place):
    declared, around = PLACES[place]
    for encode in request_encoders(declared):
        assert_hidden(encode(around(cls())))


def test_a_request_keeps_excluded_fields_and_secrets():
    @pydantic.dataclasses.dataclass
    class Login(Masking):
        token: str = Field("excluded", exclude=True)
        pin: pydantic.SecretStr = pydantic.SecretStr("revealed")

    for encode in request_encoders(Any):
        data = encode(Login())
        assert_hidden(data)
        assert b"excluded" in data
        assert b"revealed" in data


def test_a_dataclass_without_serializers_is_unchanged_in_a_request():
    admin = dataclasses.make_dataclass("Admin", [("level", int, 3)], bases=(Excluding,))("ann", SECRET)
    assert plan_of(Any, reveal=True).encode(admin) == msgspec.msgpack.encode(admin)


def test_a_declared_argument_beside_it_is_serialized_once():
    sent = {"name": "ann", "password": "8 characters"}
    encode = request_encoders(tuple[Masking, Any])[0]
    assert msgspec.msgpack.decode(encode((Masking(), Masking()))) == {"value": [sent, sent]}


def test_a_stored_argument_skips_its_serializers():
    assert SECRET.encode() in plan_of(Any, reveal=True, stored=True).encode(Masking())
