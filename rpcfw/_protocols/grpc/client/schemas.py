"""Converts the descriptors of a gRPC service to an rpcfw schema, which describes the values that `dynamic` uses.

The schema also contains the descriptors, so that any process can create the codecs from it.
"""

import base64
import inspect
from collections.abc import Mapping
from typing import Any, Final

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet, ServiceDescriptorProto

from rpcfw._core.interface import CallKind, Schema
from rpcfw._protocols.grpc.client.dynamic import WRAPPERS, DynamicMethod, default_of
from rpcfw._protocols.http.schemas.proto_schema import is_map
from rpcfw._protocols.protobuf.method import CustomCodec

_KINDS: Final = {(kind.streams_in, kind.streams_out): kind.value for kind in CallKind}
_ANY: Final[Schema] = {"kind": "any"}
_WELL_KNOWN: Final[Mapping[str, Schema]] = {
    "google.protobuf.Timestamp": {"kind": "datetime"},
    "google.protobuf.Duration": {"kind": "timedelta"},
    "google.protobuf.Value": _ANY,
    "google.protobuf.Struct": {"kind": "map", "keys": {"kind": "str"}, "values": _ANY},
    "google.protobuf.ListValue": {"kind": "array", "items": _ANY},
}


def schema_of(name: str, files: FileDescriptorSet) -> Schema:
    """Return the schema of a service. In `files`, each file must follow its imports.

    Raises:
        KeyError: The files do not define the service.
        TypeError: The files are invalid.
    """
    service = pool_of(files).FindServiceByName(name)
    file = next(each for each in files.file if each.name == service.file.name)
    comments = {
        tuple(each.path): inspect.cleandoc(each.leading_comments) for each in file.source_code_info.location
    }
    # A descriptor locates each comment by the field numbers and list indexes that lead to its element.
    path = (FileDescriptorProto.SERVICE_FIELD_NUMBER, service.index)
    types = _Types(file.package)
    methods = {
        method.name: types.method(
            method, comments.get((*path, ServiceDescriptorProto.METHOD_FIELD_NUMBER, index), "")
        )
        for index, method in enumerate(service.methods)
    }
    return {
        "service": name,
        "version": "",
        "doc": comments.get(path, ""),
        "methods": methods,
        "definitions": types.definitions(),
        "protobuf": base64.b64encode(files.SerializeToString()).decode(),
    }


def codecs_of(schema: Schema) -> dict[str, CustomCodec]:
    """Return a marker with the codec of each method in a schema from `schema_of`."""
    pool = pool_of(FileDescriptorSet.FromString(base64.b64decode(schema["protobuf"])))
    service = pool.FindServiceByName(schema["service"])
    return {method.name: CustomCodec(DynamicMethod(method)) for method in service.methods}


def pool_of(files: FileDescriptorSet) -> Any:
    """Return a new descriptor pool with the files. Raises TypeError if they are invalid."""
    pool: Any = descriptor_pool.DescriptorPool()
    for file in files.file:
        pool.Add(file)
    return pool


class _Types:
    """Describes protobuf types, and collects the messages that they refer to."""

    def __init__(self, package: str) -> None:
        self._prefix = f"{package}."
        self._pending: list[Any] = []

    def method(self, method: Any, doc: str) -> Schema:
        parameters: list[Schema]
        if method.client_streaming:
            item = self._message(method.input_type)
            parameters = [{"name": "requests", "type": item, "required": True, "stream": True}]
        else:
            parameters = [self._field(field) for field in method.input_type.fields]
        return {
            "name": method.name,
            "kind": _KINDS[method.client_streaming, method.server_streaming],
            "doc": doc,
            "parameters": parameters,
            "result": self._message(method.output_type),
            "raises": [],
            "timeout_s": None,
            "idempotent": bool(method.GetOptions().idempotency_level),
            "oneway": False,
        }

    def definitions(self) -> dict[str, Schema]:
        found: dict[str, Schema] = {}
        for message in self._pending:  # the list grows as fields refer to further messages
            if message.full_name not in found:
                fields = [self._field(field) for field in message.fields]
                found[message.full_name] = {"name": self._name(message), "layout": "map", "fields": fields}
        return found

    def _field(self, field: Any) -> Schema:
        described: Schema
        if is_map(field):
            key, value = (self._type(field.message_type.fields_by_name[name]) for name in ("key", "value"))
            described = {"kind": "map", "keys": key, "values": value}
        else:
            described = self._type(field)
            if field.is_repeated:
                described = {"kind": "array", "items": described}
            # A field that can be absent is nullable. `_ANY` already includes null.
            elif field.has_presence and described is not _ANY and not field.is_required:
                described = {"kind": "union", "members": [{"kind": "null"}, described]}
        default = "" if (value := default_of(field)) == b"" else value  # schemas store bytes as base64
        named = {"name": field.name, "type": described, "required": field.is_required}
        if field.json_name != field.name:
            named["json_name"] = field.json_name
        return named if field.is_required else {**named, "default": default}

    def _type(self, field: Any) -> Schema:
        if field.message_type:
            return self._message(field.message_type)
        if enum := field.enum_type:
            return {"kind": "enum", "name": self._name(enum), "values": [value.name for value in enum.values]}
        kinds = {field.TYPE_BOOL: "bool", field.TYPE_STRING: "str", field.TYPE_BYTES: "bytes"}
        is_float = field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE)
        return {"kind": kinds.get(field.type, "float" if is_float else "int")}

    def _message(self, message: Any) -> Schema:
        if message.full_name in WRAPPERS:
            return self._type(message.fields[0])
        if message.full_name in _WELL_KNOWN:
            return _WELL_KNOWN[message.full_name]
        self._pending.append(message)
        return {"kind": "ref", "name": message.full_name}

    def _name(self, descriptor: Any) -> str:
        return str(descriptor.full_name).removeprefix(self._prefix)
