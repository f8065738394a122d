"""The descriptors of gRPC's health checking and reflection services, which match their .proto files."""

from collections.abc import Mapping
from typing import Any, Final

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

HEALTH: Final = "grpc.health.v1.Health"
REFLECTIONS: Final = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
"""The versions of the reflection service, newest first."""

# Each field is "[repeated | ONEOF] TYPE NAME NUMBER".
_HEALTH_MESSAGES: Final = {
    "HealthCheckRequest": "string service 1",
    "HealthCheckResponse": "ServingStatus status 1",
    "HealthListRequest": "",
    "HealthListResponse": "repeated StatusesEntry statuses 1",
}
_REFLECTION_MESSAGES: Final = {
    "ServerReflectionRequest": """string host 1,
        message_request string file_by_filename 3,
        message_request string file_containing_symbol 4,
        message_request ExtensionRequest file_containing_extension 5,
        message_request string all_extension_numbers_of_type 6,
        message_request string list_services 7""",
    "ExtensionRequest": "string containing_type 1, int32 extension_number 2",
    "ServerReflectionResponse": """string valid_host 1, ServerReflectionRequest original_request 2,
        message_response FileDescriptorResponse file_descriptor_response 4,
        message_response ExtensionNumberResponse all_extension_numbers_response 5,
        message_response ListServiceResponse list_services_response 6,
        message_response ErrorResponse error_response 7""",
    "FileDescriptorResponse": "repeated bytes file_descriptor_proto 1",
    "ExtensionNumberResponse": "string base_type_name 1, repeated int32 extension_number 2",
    "ListServiceResponse": "repeated ServiceResponse service 1",
    "ServiceResponse": "string name 1",
    "ErrorResponse": "int32 error_code 1, string error_message 2",
}


def _health_file() -> FileDescriptorProto:
    file = _file(HEALTH, "health", _HEALTH_MESSAGES)
    messages = {message.name: message for message in file.message_type}
    statuses = messages["HealthCheckResponse"].enum_type.add(name="ServingStatus")
    for number, name in enumerate(("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")):
        statuses.value.add(name=name, number=number)
    entry = messages["HealthListResponse"].nested_type.add(name="StatusesEntry", options={"map_entry": True})
    _add_fields(entry, "string key 1, HealthCheckResponse value 2")
    for name, prefix in (("Check", "HealthCheck"), ("List", "HealthList"), ("Watch", "HealthCheck")):
        file.service[0].method.add(
            name=name,
            input_type=f"{prefix}Request",
            output_type=f"{prefix}Response",
            server_streaming=name == "Watch",
        )
    return file


def _reflection_file(service: str) -> FileDescriptorProto:
    file = _file(service, "reflection", _REFLECTION_MESSAGES)
    file.service[0].method.add(
        name="ServerReflectionInfo",
        input_type="ServerReflectionRequest",
        output_type="ServerReflectionResponse",
        client_streaming=True,
        server_streaming=True,
    )
    return file


def _file(service: str, stem: str, messages: Mapping[str, str]) -> FileDescriptorProto:
    package, _, name = service.rpartition(".")
    path = f"{package.replace('.', '/')}/{stem}.proto"
    file = FileDescriptorProto(name=path, package=package, syntax="proto3")
    file.service.add(name=name)
    for name, fields in messages.items():
        _add_fields(file.message_type.add(name=name), fields)
    return file


def _add_fields(message: DescriptorProto, fields: str) -> None:
    for *label, kind, name, number in filter(None, map(str.split, fields.split(","))):
        field = message.field.add(name=name, number=int(number), label=FieldDescriptorProto.LABEL_OPTIONAL)
        if kind.islower():
            field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")
        else:
            field.type_name = kind
        if label == ["repeated"]:
            field.label = FieldDescriptorProto.LABEL_REPEATED
        elif label:
            field.oneof_index = 0
            if not message.oneof_decl:
                message.oneof_decl.add(name=label[0])


POOL: Final[Any] = descriptor_pool.DescriptorPool()
"""A private pool with the standard services, so that they never conflict with those of ``_pb2`` modules."""
for _each in (_health_file(), *map(_reflection_file, REFLECTIONS)):
    POOL.Add(_each)
