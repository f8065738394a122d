"""`rpcfw.generic` over gRPC, and servers whose reflection is incomplete or invalid."""

import asyncio
import datetime
import types

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

import rpcfw
from rpcfw._protocols.grpc.client.reflection import ReflectionClient
from rpcfw.generic import generic_stub, schema_from, services_of
from rpcfw.grpc import Grpc

WHEN = datetime.datetime(2026, 1, 31, tzinfo=datetime.UTC)
SERVICE = FileDescriptorProto(
    name="s.proto",
    dependency=["m.proto"],
    service=[{"name": "S", "method": [{"name": "Get", "input_type": ".M", "output_type": ".M"}]}],
)


@rpcfw.service("clock.Clock")
class Clock:
    async def add(self, start: datetime.datetime, step: datetime.timedelta) -> datetime.datetime:
        return start + step


def sending_single_files(imported):
    """Return a client for a server that sends no imports unless it is asked for them."""
    files = {"S": SERVICE.SerializeToString(), "m.proto": imported}

    async def stream(_, requests):
        async for request in requests:
            ((kind, name),) = request.items()
            if kind == "list_services":
                yield {"list_services_response": {"service": [{"name": "S"}]}}
            elif files.get(name) is None:
                yield {"error_response": {"error_code": 5, "error_message": ""}}
            else:
                yield {"file_descriptor_response": {"file_descriptor_proto": [files[name]]}}

    return ReflectionClient(lambda _: types.SimpleNamespace(stream=stream))


@pytest.mark.parametrize("count", [1, 2])
async def test_a_generic_stub_calls_one_or_several_grpc_servers(count):
    protocols = Grpc(), Grpc()
    async with (
        rpcfw.serve(Clock(), protocols=protocols[:1]),
        rpcfw.serve(Clock(), protocols=protocols[1:]),
        rpcfw.connect(*(each.endpoints[0] for each in protocols[:count])) as client,
    ):
        clock = await generic_stub(client, "clock.Clock")
        step = datetime.timedelta(days=1)
        assert await clock.call("Add", step=step, start=WHEN) == {"value": WHEN + step}
        assert [(each.name, each.methods) for each in await services_of(client)] == [("clock.Clock", ["Add"])]
        with pytest.raises(rpcfw.RpcError, match=r"unknown service 'a'; available services: clock\.Clock"):
            await schema_from(client, "a")


@pytest.mark.both_loops(uvloop="scenarios")
async def test_the_timeout_of_the_client_applies_to_reflection():
    def hanging(handler):
        return lambda call: asyncio.Event().wait()

    protocol = Grpc()
    async with (
        rpcfw.serve(Clock(), protocols=[protocol], middleware=[hanging]),
        rpcfw.connect(protocol.endpoints[0], timeout_s=0.05) as client,
    ):
        with pytest.raises(rpcfw.RpcError) as raised:
            await services_of(client)
    assert raised.value.code is rpcfw.Code.DEADLINE_EXCEEDED


async def test_imports_are_fetched_by_name_if_the_server_omits_them():
    imported = FileDescriptorProto(name="m.proto", message_type=[{"name": "M"}])
    schema = await sending_single_files(imported.SerializeToString()).schema("S")
    assert schema["methods"]["Get"]["result"] == {"kind": "ref", "name": "M"}


@pytest.mark.parametrize(
    ("imported", "problem"),
    [
        (None, "it has no descriptor for m.proto"),
        (FileDescriptorProto(name="other.proto").SerializeToString(), "it did not send m.proto"),
        (b"\xff", "its descriptors are invalid"),
        (FileDescriptorProto(name="m.proto").SerializeToString(), "its descriptors are invalid"),
        (FileDescriptorProto(name="m.proto", dependency=["s.proto"]).SerializeToString(), "cycle"),
    ],
)
async def test_a_service_with_unusable_descriptors_is_listed_but_not_described(imported, problem):
    client = sending_single_files(imported)
    assert [(each.name, each.methods) for each in await client.services()] == [("S", [])]
    with pytest.raises(rpcfw.RpcError, match="the server lists S, but cannot describe it") as raised:
        await client.schema("S")
    assert problem in raised.value.message
