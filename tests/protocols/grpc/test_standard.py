"""The standard health and reflection services, called with grpcio's own clients."""

import asyncio
import contextlib
import datetime
import importlib
import subprocess
import sys

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto

import rpcfw
from rpcfw.auth import Login, Principal, StaticTokens, public
from rpcfw.grpc import Grpc
from rpcfw.health import Health, Status
from tests.protocols.grpc.library import write_files

pytestmark = pytest.mark.integration
TOKEN = "a-token-that-is-long-enough-0123456789"
STANDARD = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
]
OWN_HEALTH = """
syntax = "proto3";
package grpc.health.v1;
message HealthCheckRequest { string service = 1; }
message HealthCheckResponse { int32 status = 1; }
service Health { rpc Check(HealthCheckRequest) returns (HealthCheckResponse); }
"""


class Gone(rpcfw.ServiceError):
    sku: str


@rpcfw.service("shop.Orders")
class Orders:
    @rpcfw.method(raises=[Gone])
    async def get(self, since: datetime.datetime) -> int:
        raise Gone("tea")


@rpcfw.service("shop.Users")
class Users:
    async def get(self, name: str) -> str:
        return name


@pytest.fixture(autouse=True)
def _grpcio():
    """Import the packages of the integration extra only if these tests are selected."""
    global grpc, health_pb2, health_pb2_grpc, reflection_pb2, Database
    import grpc
    from grpc_health.v1 import health_pb2, health_pb2_grpc
    from grpc_reflection.v1alpha import reflection_pb2
    from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
        ProtoReflectionDescriptorDatabase as Database,
    )


@contextlib.asynccontextmanager
async def serving(*services, reflection=True, **options):
    protocol = Grpc(reflection=reflection)
    async with rpcfw.serve(*(services or (Orders(), Users())), protocols=[protocol], **options) as server:
        address = protocol.endpoints[0].removeprefix("grpc://")
        async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            yield server, channel, address


async def check(channel, service="", **options):
    request = health_pb2.HealthCheckRequest(service=service)
    return (await health_pb2_grpc.HealthStub(channel).Check(request, timeout=30, **options)).status


async def reflect(address, *requests, version="v1", metadata=None):
    """Use the blocking client: grpc.aio reports INTERNAL if a call is rejected during a write."""
    request, response = reflection_pb2.ServerReflectionRequest, reflection_pb2.ServerReflectionResponse
    path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        method = channel.stream_stream(path, request.SerializeToString, response.FromString)
        return await asyncio.to_thread(
            list, method(iter([request(**r) for r in requests]), timeout=30, metadata=metadata)
        )


async def code_of(call):
    with pytest.raises(grpc.RpcError) as raised:
        await call
    return raised.value.code().name


def names_of(response):
    return [
        FileDescriptorProto.FromString(data).name
        for data in response.file_descriptor_response.file_descriptor_proto
    ]


def generate(folder, monkeypatch, file, package):
    command = [sys.executable, "-m", "rpcfw", "gen", "--from-proto", file, "-o", package]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    monkeypatch.syspath_prepend(folder)
    (path,) = (path for path in (folder / package).rglob("*.py") if "@rpcfw.service" in path.read_text())
    return importlib.import_module(".".join(path.relative_to(folder).with_suffix("").parts))


async def test_check_reports_the_status_of_the_server_and_of_each_service():
    async with serving() as (server, channel, _):
        assert await check(channel) == health_pb2.HealthCheckResponse.SERVING
        server.health.set("shop.Users", Status.NOT_SERVING)
        assert [await check(channel, name) for name in ("", "shop.Orders", "shop.Users")] == [2, 1, 2]
        assert await code_of(check(channel, "shop.Nothing")) == "NOT_FOUND"
        assert (
            await code_of(channel.unary_unary("/grpc.health.v1.Health/Check")(b"\xff")) == "INVALID_ARGUMENT"
        )


async def test_list_reports_every_status():
    async with serving(Users()) as (_, channel, _):
        listed = await channel.unary_unary("/grpc.health.v1.Health/List")(b"")
    entries = b"\n\x06\n\x00\x12\x02\x08\x01", b"\n\x10\n\nshop.Users\x12\x02\x08\x01"
    assert listed in (entries[0] + entries[1], entries[1] + entries[0])


async def test_watch_follows_changes_until_the_server_shuts_down():
    async with serving() as (server, channel, _):
        watch = health_pb2_grpc.HealthStub(channel).Watch
        known, unknown = (
            watch(health_pb2.HealthCheckRequest(service=s), timeout=30) for s in ("shop.Users", "x")
        )
        assert [(await known.read()).status, (await unknown.read()).status] == [1, 3]
        for status, number in ((Status.NOT_SERVING, 2), (Status.SERVING, 1)):
            server.health.set("shop.Users", status)
            assert (await known.read()).status == number
        await server.drain()
        assert (await known.read()).status == 2
        assert await known.read() is await unknown.read() is grpc.aio.EOF


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_answers_each_request_of_a_stream_even_after_an_error(version):
    requests = [
        {"file_containing_symbol": "shop.Nothing"},
        {"file_by_filename": "nothing.proto"},
        {"file_containing_extension": {"containing_type": "shop.Gone", "extension_number": 5}},
        {"all_extension_numbers_of_type": "shop.Nothing"},
        {"file_containing_symbol": ""},
        {},
        {"file_containing_symbol": "shop.Orders.Get"},
        {"list_services": "", "host": "here"},
    ]
    async with serving() as (_, _, address):
        *errors, method, listed = await reflect(address, *requests, version=version)
    assert [each.error_response.error_code for each in errors] == [5, 5, 5, 5, 5, 3]
    assert errors[0].error_response.error_message == "unknown symbol 'shop.Nothing'"
    assert names_of(method) == ["rpcfw/shop/services.proto", "google/protobuf/timestamp.proto"]
    assert [each.name for each in listed.list_services_response.service] == [
        "shop.Orders",
        "shop.Users",
        *STANDARD,
    ]
    assert listed.valid_host == listed.original_request.host == "here"


async def test_all_services_and_declared_errors_fit_in_the_pool_of_one_client():
    def load(address):
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            database = Database(channel)
            pool = descriptor_pool.DescriptorPool(database)
            services = [pool.FindServiceByName(name) for name in database.get_services()]
            messages = [service.methods[0].input_type for service in services[:3]]
            return [
                [*message.fields_by_name] for message in (*messages, pool.FindMessageTypeByName("shop.Gone"))
            ]

    async with serving() as (_, _, address):
        assert await asyncio.to_thread(load, address) == [["since"], ["name"], ["service"], ["sku"]]


async def test_the_descriptors_of_reflection_match_those_of_grpcio():
    def fields(data):
        messages = FileDescriptorProto.FromString(data).message_type
        return {(m.name, f.name, f.number, f.label, f.type, f.type_name) for m in messages for f in m.field}

    async with serving() as (_, _, address):
        (response,) = await reflect(address, {"file_containing_symbol": STANDARD[2]})
    ours = response.file_descriptor_response.file_descriptor_proto[0]
    assert fields(ours) == fields(reflection_pb2.DESCRIPTOR.serialized_pb)


async def test_access_rules_apply_as_they_do_to_the_native_services():
    tokens, listing = StaticTokens({TOKEN: Principal("ada")}), {"list_services": ""}
    metadata = [("authorization", f"Bearer {TOKEN}")]
    async with serving(middleware=[Login(tokens, rules={Health: public})]) as (_, channel, address):
        assert await check(channel) == 1
        assert await code_of(reflect(address, listing)) == "UNAUTHENTICATED"
        assert len(await reflect(address, listing, metadata=metadata)) == 1
    async with serving(middleware=[Login(tokens, rules={rpcfw.Reflection: public})]) as (_, channel, address):
        assert await code_of(check(channel)) == "UNAUTHENTICATED"
        assert await check(channel, metadata=metadata) == 1
        assert len(await reflect(address, listing)) == 1


async def test_reflection_can_be_disabled():
    async with serving(reflection=False) as (_, channel, address):
        assert await code_of(reflect(address, {"list_services": ""})) == "UNIMPLEMENTED"
        assert await check(channel) == 1


@pytest.mark.slow
async def test_a_generated_service_is_described_with_its_indirect_imports_and_extensions(
    tmp_path, monkeypatch
):
    write_files(tmp_path)
    module = generate(tmp_path, monkeypatch, "library.proto", "reflected_library")

    class Books(module.Books):
        async def echo(self, request): ...
        async def up(self, request):
            yield

        async def sum(self, requests): ...
        async def double(self, requests):
            yield

    async with serving(Books()) as (_, _, address):
        service, extension, numbers = await reflect(
            address,
            {"file_containing_symbol": "library.Books"},
            {"file_containing_extension": {"containing_type": "people.Person", "extension_number": 100}},
            {"all_extension_numbers_of_type": "people.Person"},
        )
    assert names_of(service)[:3] == ["library.proto", "book.proto", "person.proto"]
    assert names_of(service)[-1] == "google/protobuf/timestamp.proto"
    assert names_of(extension) == ["person.proto", "google/protobuf/timestamp.proto"]
    assert numbers.all_extension_numbers_response.extension_number == [100]


@pytest.mark.slow
async def test_a_generated_service_replaces_the_standard_service_of_the_same_name(tmp_path, monkeypatch):
    (tmp_path / "health.proto").write_text(OWN_HEALTH)
    module = generate(tmp_path, monkeypatch, "health.proto", "own_health")

    class Own(module.Health):
        async def check(self, request):
            return module.HealthCheckResponse(status=2)

    async with serving(Own()) as (_, channel, address):
        assert await check(channel) == 2
        assert await code_of(channel.unary_unary("/grpc.health.v1.Health/List")(b"")) == "UNIMPLEMENTED"
        listed, file = await reflect(address, {"list_services": ""}, {"file_containing_symbol": STANDARD[0]})
    assert [each.name for each in listed.list_services_response.service] == STANDARD
    assert names_of(file) == ["health.proto"]
