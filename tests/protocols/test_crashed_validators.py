"""On every protocol, the text of a validator's crash is only logged, and the text of its rejection is sent."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import logging
from collections.abc import AsyncIterator
from typing import Annotated, Any

import grpc
import httpx
import msgspec
import pydantic
import pytest
from starlette.exceptions import HTTPException

import rpcfw
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp, tool
from tests.protocols.mcp import raw as mcp

TEXT = "orders_table"
ERRORS = {
    "key": KeyError,
    "type": TypeError,
    "value": ValueError,
    "assertion": AssertionError,
    "division": ZeroDivisionError,
    "http": functools.partial(HTTPException, 409),
}


def look_up(name: str) -> str:
    raise ERRORS[name](TEXT)


Checked = Annotated[str, pydantic.AfterValidator(look_up)]


@dataclasses.dataclass
class Unchecked:
    """The client's version of each of the following classes."""

    name: str


@dataclasses.dataclass
class Annotation:
    name: Checked


class Model(pydantic.BaseModel):
    name: Checked


@pydantic.dataclasses.dataclass
class PydanticDataclass:
    name: Checked


@dataclasses.dataclass
class PostInit:
    name: str

    def __post_init__(self) -> None:
        look_up(self.name)


@dataclasses.dataclass
class BesideSecret:
    name: Checked
    password: pydantic.SecretStr | None = None


class Struct(msgspec.Struct):
    name: Annotated[Checked, pydantic.Field(max_length=9)] | None


CLASSES = {
    "annotation": Annotation,
    "model": Model,
    "pydantic dataclass": PydanticDataclass,
    "post init": PostInit,
    "beside a secret": BesideSecret,
    "optional in a struct": Struct,
    "inside a validator": Annotated[Model, pydantic.BeforeValidator(lambda data: data)],
}


@functools.cache
def desk_for(declared: Any) -> type:
    @rpcfw.service("tests.Desk")
    class Desk:
        @tool
        async def take(self, order: declared) -> None: ...

        @rpcfw.method(oneway=True)
        async def drop(self, order: declared) -> None: ...

        async def load(self, orders: AsyncIterator[declared]) -> None:
            async for _ in orders:
                pass

    return Desk


async def one(item: object) -> AsyncIterator[Any]:
    yield item


async def from_rpcfw(scheme: str, method: str, port: int, name: str) -> str:
    async with rpcfw.connect(f"{scheme}://127.0.0.1:{port}") as client:
        argument = one(Unchecked(name)) if method == "load" else Unchecked(name)
        with pytest.raises(rpcfw.RpcError) as caught:
            await getattr(client.stub(desk_for(Unchecked)), method)(argument)
    assert method == "load" or caught.value.executed is False
    return f"{caught.value.code.name} {caught.value.message} {caught.value.details}"


def as_protobuf(name: str) -> bytes:
    """Return a request of `take`, which is also an item of `load`."""
    return proto_method(rpcfw.spec_of(desk_for(Unchecked)).methods["take"]).encode_request((Unchecked(name),))


async def from_grpcio(method: str, port: int, name: str) -> str:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.stream_unary(f"/tests.Desk/{method}")(iter([as_protobuf(name)]))
    return f"{caught.value.code().name} {caught.value.details()} {caught.value.trailing_metadata()}"


async def from_httpx(way: str, port: int, name: str) -> str:
    arguments = {"order": {"name": name}}
    message = as_protobuf(name)
    path, body, content_type = {
        "json": ("take", json.dumps(arguments), "json"),
        "msgpack": ("take", msgspec.msgpack.encode(arguments), "msgpack"),
        "json items": ("load", json.dumps({"name": name}) + "\n", "x-ndjson"),
        "connect json": ("Take", json.dumps(arguments), "json"),
        "connect proto": ("Take", message, "proto"),
        "grpc-web": ("Take", len(message).to_bytes(5) + message, "grpc-web+proto"),
        "mcp": ("", "", ""),
    }[way]
    path = f"/tests.Desk/{path}"
    headers = {"content-type": f"application/{content_type}"}
    if way == "mcp":
        path, body, headers = mcp.tool_call("take", arguments)
    async with httpx.AsyncClient(verify=False) as web:
        response = await web.post(f"http://127.0.0.1:{port}{path}", content=body, headers=headers)
    return f"{response.status_code} {response.headers} {response.text}".replace("%20", " ")


OWN = {
    "native": functools.partial(from_rpcfw, "tcp", "take"),
    "native items": functools.partial(from_rpcfw, "tcp", "load"),
    "grpc": functools.partial(from_rpcfw, "grpc", "take"),
    "grpc items": functools.partial(from_rpcfw, "grpc", "load"),
}
GRPCIO = {
    "grpcio": functools.partial(from_grpcio, "Take"),
    "grpcio items": functools.partial(from_grpcio, "Load"),
}
WEB = ["json", "msgpack", "json items", "connect json", "connect proto", "grpc-web", "mcp"]
CALLERS = OWN | GRPCIO | {way: functools.partial(from_httpx, way) for way in WEB}


@contextlib.asynccontextmanager
async def port_of(kind: str, caplog: pytest.LogCaptureFixture) -> AsyncIterator[int]:
    async with rpcfw.serve(desk_for(CLASSES[kind])(), protocols=[Http(), Grpc(), Mcp()]) as server:
        caplog.clear()  # the warning about the lock file
        yield server.endpoint.port


@pytest.mark.slow_cases
@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("error", ["key", "type", "value", "assertion", "division"])
async def test_only_the_text_of_a_rejection_reaches_the_caller(caller, kind, error, caplog):
    async with port_of(kind, caplog) as port:
        answer = await CALLERS[caller](port, error)
    # As in msgspec, `__post_init__` may reject its input with TypeError.
    if error in ("value", "assertion") or (error, kind) == ("type", "post init"):
        assert TEXT in answer
        assert not caplog.records
        return
    assert TEXT not in answer
    shown = f"a validator failed with {ERRORS[error].__name__}" if caller in OWN else "could not be validated"
    assert shown in answer
    assert [record.levelno for record in caplog.records] == [logging.ERROR]
    assert TEXT in caplog.text
    assert "in look_up" in caplog.text


@pytest.mark.parametrize("caller", OWN | GRPCIO)
@pytest.mark.parametrize("kind", ["model", "post init", "beside a secret"])
async def test_an_http_exception_keeps_its_code_and_text(caller, kind, caplog):
    async with port_of(kind, caplog) as port:
        answer = await CALLERS[caller](port, "http")
    assert answer.startswith(f"ALREADY_EXISTS {TEXT}")
    assert not caplog.records


@pytest.mark.parametrize("scheme", ["tcp", "udp"])
async def test_a_crash_in_a_one_way_call_is_logged_with_its_traceback(scheme, caplog):
    async with (
        rpcfw.serve(desk_for(Model)(), listen=f"{scheme}://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
        asyncio.timeout(30),
    ):
        await client.stub(desk_for(Unchecked)).drop(Unchecked("key"))
        while not any(record.levelno == logging.ERROR for record in caplog.records):
            await asyncio.sleep(0.01)
    assert TEXT in caplog.text
    assert "in look_up" in caplog.text
