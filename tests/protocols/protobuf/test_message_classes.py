"""The classes of ``_pb2`` modules as message types, in every position and over every protocol."""

import asyncio
import contextlib
import dataclasses
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Annotated, Any

import jsonschema
import msgspec
import pydantic
import pytest
from google.protobuf import (
    any_pb2,
    descriptor_pool,
    empty_pb2,
    json_format,
    struct_pb2,
    text_format,
    timestamp_pb2,
    wrappers_pb2,
)
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message_factory import GetMessageClass

import rpcfw
from rpcfw._core.codec import MessageError, MessageTooLarge, plan_of
from rpcfw._protocols.http.schemas.json_schema import Schemas
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.generic import generic_stub
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.callers import DeclaredError, HttpCaller

FILES = [
    """name: "t.proto" package: "t" service {name: "Echo"} message_type {name: "EchoRequest"}
    enum_type {name: "Color" value {name: "RED" number: 0}}
    message_type {name: "Node" extension_range {start: 100 end: 200}
        field {name: "big_id" number: 1 type: TYPE_INT64} field {name: "color" number: 2 type_name: "Color"}
        field {name: "children" number: 3 type_name: "Node" label: LABEL_REPEATED}}
    message_type {name: "Strict" field {name: "id" number: 1 type: TYPE_INT32 label: LABEL_REQUIRED}}""",
    """name: "more.proto" package: "more" dependency: "t.proto" syntax: "editions" edition: EDITION_2023
    extension {name: "others" number: 100 type_name: ".t.Node" extendee: ".t.Node" label: LABEL_REPEATED}
    message_type {name: "New" field {name: "count" number: 1 type: TYPE_INT32}}""",
]


def classes(*names):
    pool = descriptor_pool.DescriptorPool()
    for text in FILES:
        pool.Add(text_format.Parse(text, FileDescriptorProto()))
    return [GetMessageClass(pool.FindMessageTypeByName(name)) for name in names]


Node, Strict, New = classes("t.Node", "t.Strict", "more.New")
CHILD, EXTENSION, UNKNOWN = b"\x1a\x00", b"\xa2\x06\x00", b"\x78\x07"
NODE = Node.FromString(b"\x08\x05\x10\x00" + CHILD + EXTENSION + UNKNOWN)
MESSAGES = [
    NODE,
    New(count=0),
    empty_pb2.Empty(),
    timestamp_pb2.Timestamp(seconds=1, nanos=1),
    json_format.ParseDict({"fields": [1.5, None]}, struct_pb2.Struct()),
    json_format.ParseDict([1.5], struct_pb2.ListValue()),
    struct_pb2.Value(string_value="a"),
    wrappers_pb2.Int64Value(value=0),
    any_pb2.Any(type_url="type.googleapis.com/google.protobuf.Timestamp", value=b"\x08\x01"),
]


def record(cls):
    return cls, lambda m: getattr(cls, "model_construct", cls)(m=m), lambda m: {"m": m}


def model(declared, default=..., **config):
    config["arbitrary_types_allowed"] = True
    return pydantic.create_model("Box", m=(declared, default), __config__=config)


POSITIONS = {  # the type, and the functions that wrap a message and its JSON
    "whole": lambda t: (t, lambda m: m),
    "annotated": lambda t: (Annotated[t, "note"], lambda m: m),
    "optional": lambda t: (t | None, lambda m: m),
    "list": lambda t: (list[t], lambda m: [m, m]),
    "optionals": lambda t: (list[t | None], lambda m: [m, None]),
    "union": lambda t: (list[t] | int, lambda m: [m]),
    "dict": lambda t: (dict[str, t], lambda m: {"a": m}),
    "tuple": lambda t: (tuple[int, t], lambda m: (1, m), lambda m: [1, m]),
    "dataclass": lambda t: record(
        dataclasses.make_dataclass("Box", [("m", t, dataclasses.field(default_factory=t))])
    ),
    "struct": lambda t: record(msgspec.defstruct("Box", [("m", t)])),
    "model": lambda t: record(model(t)),
    "strict model": lambda t: record(model(t | None, None, strict=True)),
    "model default": lambda t: record(model(t, t())),
}
positions = pytest.mark.parametrize("position", POSITIONS)


def service(declared):
    class Failed(rpcfw.ServiceError):
        value: declared

    @rpcfw.service("t.Echo")
    class Echo:
        async def echo(self, value: declared) -> declared:
            return value

        async def each(self, values: AsyncIterator[declared]) -> AsyncIterator[declared]:
            async for value in values:
                yield value

        @rpcfw.method(raises=[Failed])
        async def fail(self, value: declared, other: int = 0) -> None:
            raise Failed(value)

    return Echo


def grpc_codec(declared):
    return proto_method(rpcfw.spec_of(service(declared)).methods["echo"])


@contextlib.asynccontextmanager
async def serving(echo):
    async with rpcfw.serve(echo(), listen="tcp://127.0.0.1:0", protocols=[Http(), Grpc()]) as server:
        yield server.endpoint


async def once(value):
    yield value


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("position", "message"),
    [
        pytest.param(position, message, id=f"{position}-{type(message).__name__}")
        for position in POSITIONS
        for message in (MESSAGES if position in ("whole", "optional", "list", "dict", "model") else [NODE])
    ],
)
async def test_a_message_arrives_unchanged(position, message):
    declared, *wrap = POSITIONS[position](type(message))
    echo, value, data = service(declared), wrap[0](message), wrap[-1](json_format.MessageToDict(message))
    async with serving(echo) as endpoint, HttpCaller(endpoint) as http:
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(str(endpoint).replace("tcp", scheme)) as client:
                stub = client.stub(echo)
                assert await stub.echo(value) == value
                assert [item async for item in stub.each(once(value))] == [value]
                with pytest.raises(rpcfw.ServiceError) as raised:
                    await stub.fail(value)
                assert raised.value.value == value
                for wrong in (Strict(id=1), b""):
                    with pytest.raises(rpcfw.RpcError, match="expected the protobuf message"):
                        await stub.echo(wrap[0](wrong))
        assert await http.call((echo, "echo"), {"value": data}) == data
        assert await http.call((echo, "each"), items=[data]) == [data]
        with pytest.raises(DeclaredError) as raised:
            await http.call((echo, "fail"), {"value": data})
        assert raised.value.args[1] == {"value": data}
    schemas = Schemas()
    schema, definitions = schemas.resolve(schemas.of(declared, "serialization"))
    validator = jsonschema.Draft202012Validator({**schema, "components": {"schemas": definitions}})
    validator.validate(data)
    assert message is not NODE or not validator.is_valid(wrap[-1]({"children": [{"bigId": "x"}]}))


@pytest.mark.slow_cases
@positions
@pytest.mark.parametrize("field", [CHILD, EXTENSION], ids=["field", "extension"])
def test_the_limits_apply_to_all_messages_together(position, field, monkeypatch):
    monkeypatch.setattr("rpcfw._core.codec.limits.bounds.LIMITS.max_containers", 66_000)
    declared, wrap, *_ = POSITIONS[position](Node)
    value = wrap(Node.FromString(field * (34_000 if position == "list" else 67_000)))
    plan, codec = plan_of(declared), grpc_codec(declared)
    for encode, decode in ((plan.encode, plan.decode), (codec.encode_result, codec.decode_result)):
        with pytest.raises(MessageTooLarge, match="max_containers"):
            decode(encode(value))
    assert plan.decode_stored(plan.encode(value)) == value


def test_expensive_json_is_rejected():
    with pytest.raises(MessageTooLarge):
        plan_of(struct_pb2.ListValue).json_decoder()(json.dumps([0] * 300_000).encode())


@pytest.mark.parametrize("data", ["a", [], None, {"color": "PINK"}, {"children": ["a"]}, {"bigId": 2**63}])
def test_invalid_json_is_rejected_and_unknown_fields_are_ignored(data):
    decode = plan_of(Node).json_decoder()
    assert decode(b'{"big_id": 1, "children": [{"new": 1}]}') == Node(big_id=1, children=[{}])
    with pytest.raises(MessageError, match=r"t\.Node"):
        decode(json.dumps(data).encode())


def test_a_sole_message_is_the_grpc_message():
    codec = grpc_codec(Node)
    assert codec.encode_request((NODE,)) == codec.encode_result(NODE) == NODE.SerializeToString()
    assert codec.request_from_json(codec.result_to_json(EXTENSION)) == EXTENSION


def test_required_fields_are_checked_by_the_receiver():
    plan = plan_of(Strict)
    for decode, data in (
        (plan.decode, b"\xc4\0"),
        (plan.json_decoder(), b"{}"),
        (grpc_codec(Strict).decode_result, b""),
    ):
        with pytest.raises(ValueError, match="lacks the required field id"):
            decode(data)


@pytest.mark.parametrize("declared", [Node | New, Node | int, set[Node], dict[Node, int]])
def test_unsupported_positions_fail_at_startup(declared):
    with pytest.raises(rpcfw.InterfaceError, match="Node"):
        service(declared)


def test_a_message_requires_an_annotation():
    with pytest.raises(NotImplementedError, match="cannot be serialized"):
        plan_of(Any).encode(NODE)


def test_map_entries_are_sorted_for_digests():
    keys = [*map(str, range(50))]
    maps = (json_format.ParseDict(dict.fromkeys(each), struct_pb2.Struct()) for each in (keys, keys[::-1]))
    assert len({*map(plan_of(struct_pb2.Struct).encode, maps)}) == 1


def test_a_registered_class_keeps_its_wire_type():
    (cls,) = classes("more.New")
    rpcfw.register_type(cls, int, encode=lambda m: m.count, decode=lambda count: cls(count=count))
    assert plan_of(cls).encode(cls(count=3)) == b"\x03"
    assert grpc_codec(cls).descriptor.input_type.name == "EchoRequest"


async def test_a_client_with_another_class_is_rejected():
    async with serving(service(Node)) as endpoint, rpcfw.connect(endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match=r"expects t\.Node"):
            await client.stub(service(New)).echo(New())


async def test_reflection_includes_the_imported_files():
    async with (
        serving(service(Node)) as endpoint,
        rpcfw.connect(str(endpoint).replace("tcp", "grpc")) as client,
    ):
        assert (await (await generic_stub(client, "t.Echo")).call("Echo", big_id=4))["big_id"] == 4


def run(folder, *arguments, code=0, stdin=""):
    command = [sys.executable, "-B", "-m", *arguments]
    done = subprocess.run(command, cwd=folder, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
async def test_rpcfw_call_reads_and_prints_json(tmp_path):
    text = '{"m": [{"bigId": "5"}, null]}'
    async with serving(service(model(list[Node | None]))) as endpoint:
        for code, *words in (
            (0, "t.Echo.echo", f"value={text}"),
            (0, "t.Echo.each"),
            (1, "t.Echo.fail", f"value={text}"),
        ):
            command = ("rpcfw", "call", str(endpoint), *words, "--json")
            assert text in await asyncio.to_thread(run, tmp_path, *command, code=code, stdin=text)


CONTRACT = """
import typing, rpcfw
from made import shop_pb2

@rpcfw.service("shop.Orders")
class Orders(typing.Protocol):
    async def get(self, request: shop_pb2.GetRequest, count: int) -> shop_pb2.GetRequest.Line: ...
"""


@pytest.mark.slow
def test_the_generator_and_the_check_follow_the_proto_file(tmp_path):
    def compile_with(fields):
        text = f'syntax = "proto3"; package shop; message GetRequest {{ message Line {{ {fields} }} }}'
        (tmp_path / "shop.proto").write_text(text)
        run(tmp_path, "grpc_tools.protoc", "-I.", "--python_out=made", "shop.proto")

    (tmp_path / "made").mkdir()
    (tmp_path / "contract.py").write_text(CONTRACT)
    compile_with("string sku = 1;")
    run(tmp_path, "rpcfw", "gen", "contract", "-o", "stubs")
    assert any(
        "from made.shop_pb2 import GetRequest" in file.read_text() for file in tmp_path.glob("stubs/*.py")
    )
    (tmp_path / "old.json").write_text(run(tmp_path, "rpcfw", "gen", "contract", "--schema"))
    compile_with("string sku = 1; int32 count = 2;")
    run(tmp_path, "rpcfw", "check", "old.json", "contract")
    compile_with("string sku = 2;")
    assert "number changed" in run(tmp_path, "rpcfw", "check", "old.json", "contract", code=5)
    run(tmp_path, "rpcfw", "gen", "contract", "--lang", "proto", "-o", ".")
    run(tmp_path, "grpc_tools.protoc", "-I.", "-oall.pb", "shop_services.proto")
