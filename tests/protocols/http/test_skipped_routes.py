"""An unsupported google.api.http route of a `_pb2` service is only reported to those who serve it over HTTP."""

import types

from google.api import annotations_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

import rpcfw
import rpcfw.grpc
from rpcfw.http import Http


def module_with_a_custom_route():
    file = FileDescriptorProto(name="skipped.proto", package="skipped", syntax="proto3")
    file.message_type.add(name="Note")
    method = file.service.add(name="Notes").method.add(name="Peek", input_type="Note", output_type="Note")
    route = method.options.Extensions[annotations_pb2.http].custom
    route.kind, route.path = "HEAD", "/notes"
    module = types.ModuleType("skipped_pb2")
    module.DESCRIPTOR = DescriptorPool().AddSerializedFile(file.SerializeToString())
    return module


async def test_a_skipped_route_is_only_reported_by_an_http_server(caplog):
    class Notes(rpcfw.grpc.interface_of(module_with_a_custom_route())):
        async def Peek(self, request):
            return request

    async with rpcfw.serve(Notes(), protocols=[rpcfw.grpc.Grpc()]):
        assert "skipped.Notes.Peek" not in caplog.text
    async with rpcfw.serve(Notes(), protocols=[Http()]):
        assert "skipped.Notes.Peek: a google.api.http route was skipped" in caplog.text
