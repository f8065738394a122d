"""`Field(exclude=True)` in a standard dataclass or a TypedDict, and on a field without a default."""

import dataclasses
import json
from collections.abc import AsyncIterator
from typing import Annotated, Any, NotRequired

import pytest
from pydantic import Field, create_model
from typing_extensions import TypedDict

import rpcfw
from rpcfw._core.codec import plan_of
from rpcfw._core.codec.plan import json_encoder
from rpcfw._core.method_codec import codec_of
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import openapi
from tests.values.test_field_kinds import service_of

Password = Annotated[str, Field(exclude=True)]


@dataclasses.dataclass
class Account:
    name: str
    password: Password = "hidden default"


class Entry(TypedDict):
    name: str
    password: NotRequired[Password]


def holders(cls):
    """Return types that contain a class, each with a function that wraps an instance."""
    model = create_model("Holder", part=cls)
    return [
        (cls, lambda part: part),
        (list[cls | None], lambda part: [part]),
        (model, lambda part: model(part=part)),
    ]


@pytest.mark.parametrize("cls", [Account, Entry])
def test_the_field_is_in_no_result(cls):
    for declared, wrap in holders(cls):
        protobuf = proto_method(rpcfw.spec_of(service_of(declared)).methods["echo"])
        plan = plan_of(declared)
        for create in (cls, dict):
            value = wrap(create(name="Ada", password="hidden"))
            for encode in (plan.encode, protobuf.encode_result, json_encoder(declared)):
                assert b"hidden" not in encode(value)
            assert plan.decode(plan.encode(value)) == wrap(cls(name="Ada"))
            assert protobuf.decode_result(protobuf.encode_result(value)) == wrap(cls(name="Ada"))


@pytest.mark.parametrize("cls", [Account, Entry])
def test_the_field_is_kept_in_requests_and_stored_copies(cls):
    for declared, wrap in holders(cls):
        value = wrap(cls(name="Ada", password="hidden"))
        for plan in (plan_of(declared, reveal=True), plan_of(declared, stored=True)):
            assert plan.decode(plan.encode(value)) == value


@pytest.mark.parametrize("cls", [Account, Entry])
def test_only_the_schema_of_the_argument_has_the_field(cls):
    schemas = openapi(service_of(cls))["components"]["schemas"]
    listed = {name: "password" in json.dumps(each) for name, each in schemas.items() if cls.__name__ in name}
    assert listed == {f"{cls.__name__}-Input": True, f"{cls.__name__}-Output": False}


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize(
    "cls",
    [
        create_model("Login", password=Password),
        dataclasses.make_dataclass("Login", [("password", Password)]),
        TypedDict("Login", {"password": Password}),
    ],
)
async def test_a_client_names_the_fix_for_a_field_without_a_default(cls, scheme):
    @rpcfw.service
    class Logins:
        async def echo(self, login: cls) -> cls:
            received.append(login)
            return login

        async def watch(self) -> AsyncIterator[cls]:
            yield cls(password="hidden")

    received = []
    advice = r"results omit Login\.password .* give it a default"
    async with (
        rpcfw.serve(Logins(), protocols=[Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        stub = client.stub(Logins)
        for password in ("hidden", ""):
            with pytest.raises(rpcfw.RpcError, match=advice):
                await stub.echo(cls(password=password))
            assert received.pop() == cls(password=password)
        with pytest.raises(rpcfw.RpcError, match=advice):
            _ = [each async for each in stub.watch()]


def service_raising(error):
    @rpcfw.service
    class Accounts:
        @rpcfw.method(raises=[error])
        async def open(self) -> None: ...

    return Accounts


@pytest.mark.parametrize("cls", [Account, Entry])
def test_an_error_does_not_show_the_field(cls):
    class Locked(rpcfw.ServiceError):
        account: cls

    codec = codec_of(rpcfw.spec_of(service_raising(Locked)).methods["open"]).errors["Locked"]
    error = Locked(cls(name="Ada", password="hidden"))
    assert b"hidden" not in codec.encode(error)
    assert codec.text(error) == ""


def test_an_error_cannot_exclude_its_own_field():
    class Locked(rpcfw.ServiceError):
        password: Password = ""

    with pytest.raises(rpcfw.InterfaceError, match="remove the field"):
        service_raising(Locked)


@pytest.mark.parametrize("cls", [Account, Entry])
def test_an_untyped_model_hides_the_field_of_a_class_inside_it(cls):
    value = create_model("Holder", part=cls)(part=cls(name="Ada", password="hidden"))
    protobuf = proto_method(rpcfw.spec_of(service_of(Any)).methods["echo"])
    assert b"hidden" in plan_of(Any, reveal=True).encode(value)
    for encode in (plan_of(Any).encode, protobuf.encode_result, json_encoder(Any)):
        assert b"Ada" in encode(value)
        assert b"hidden" not in encode(value)
