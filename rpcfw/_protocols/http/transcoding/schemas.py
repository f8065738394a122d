"""Describes the routes that use protobuf's JSON in the OpenAPI document."""

import functools
from collections.abc import Callable, Iterator
from typing import Any, Final

from google.rpc import status_pb2

from rpcfw._core.custom_types.messages import JSON_TYPES
from rpcfw._core.interface.http_mapping import PARAMETER
from rpcfw._protocols.http.encodings import BINARY, EVENT_STREAM, JSON, NDJSON
from rpcfw._protocols.http.failures.error_format import ErrorFormat
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.schemas.json_schema import Json, Schemas, any_of, object_of
from rpcfw._protocols.http.schemas.proto_schema import Define, field_schema, is_map, message_schema
from rpcfw._protocols.http.transcoding.codec import RuleFields
from rpcfw._protocols.http.transcoding.fields import FIELD_MASK, is_nullable
from rpcfw._protocols.http.transcoding.rules import MAX_QUERY_DEPTH, SCALAR_FILES

_TEXT: Final = {"type": "string"}
_RAW: Final = {name: {"schema": {**_TEXT, "format": "binary"}} for name in (BINARY, "*/*")}


@functools.cache
def _placeholder(descriptor: Any) -> type:
    return type(descriptor.full_name, (), {})  # `Schemas` identifies and names definitions by class


def proto_operation(operation: HttpOperation, path: str, schemas: Schemas, hook: ErrorFormat | None) -> Json:
    """Return the parameters, the request body and the responses of an operation."""

    def define(descriptor: Any, build: Callable[[], Json]) -> Json:
        def with_nulls() -> Json:
            schema = build()
            for name in (each.json_name for each in getattr(descriptor, "fields", ()) if is_nullable(each)):
                schema["properties"][name] = any_of([schema["properties"][name], {"type": "null"}])
            return schema

        # Other routes may define the same message without nulls, with the descriptor as the key (`define_proto`). Use a
        # placeholder class as the key here, so that the two definitions stay separate.
        return schemas.define(_placeholder(descriptor), "serialization", with_nulls)

    binding = RuleFields(operation)
    typed = {name.replace(".", "_"): field_schema(at[-1], define) for name, at in binding.in_path.items()}
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": typed.get(each.name, _TEXT)}
        for each, (name, _) in zip(operation.path.parameters, PARAMETER.findall(path), strict=True)
    ]
    described: Json = {"parameters": [*parameters, *_query(binding, [], define)]}
    if operation.rule.body:
        body = (
            field_schema(binding.body[-1], define)
            if binding.body
            else message_schema(binding.request, define)
        )
        content = {NDJSON[0] if operation.stream else JSON: {"schema": body}}
        described["requestBody"] = {"content": _RAW if binding.reads_raw else content}
    field = binding.result[0] if binding.result else None
    result = field_schema(field, define) if field else message_schema(binding.response, define)
    if field and field.has_presence and not field.message_type:
        result = any_of([result, {"type": "null"}])
    # An error body has one of the types that the application's error hook declares, or is a `google.rpc.Status`.
    own = (
        [schemas.of(each, "serialization") for every in hook.bodies.values() for each in every]
        if hook
        else []
    )
    error = any_of([*own, message_schema(status_pb2.Status.DESCRIPTOR, define)])
    events = {}
    if operation.method.kind.streams_out:
        line = object_of({"error": error})
        events = {EVENT_STREAM: {"schema": _TEXT}}
        # Each line of a stream is `{"result": ...}` or `{"error": ...}`. An error response has either the second form
        # or a bare status. See `ProtoCall._error_response`.
        result, error = any_of([object_of({"result": result}), line]), any_of([line, error])
    described["responses"] = {
        str(operation.result.status): {
            "description": "A stream of results." if events else "The result.",
            "content": _RAW if binding.writes_raw else {JSON: {"schema": result}, **events},
        },
        "default": {"description": "The call failed.", "content": {JSON: {"schema": error}}},
    }
    return described


def _query(binding: RuleFields, parents: list[Any], define: Define) -> Iterator[Json]:
    """Yield a query parameter for each field below `parents` that is in neither the path nor the body."""
    for field in (parents[-1].message_type if parents else binding.request).fields:
        if binding.is_in_path_or_body(fields := [*parents, field]):
            continue
        inner = (field.message_type.fields_by_name["value"] if is_map(field) else field).message_type
        described = {"name": ".".join(each.json_name for each in fields), "in": "query"}
        if inner is None or inner.file.name in SCALAR_FILES or inner.full_name == FIELD_MASK:
            style = {"style": "deepObject", "explode": True} if is_map(field) else {}
            yield {**described, **style, "schema": field_schema(field, define)}
        elif not field.is_repeated and inner.full_name in JSON_TYPES:
            yield {**described, "content": {JSON: {"schema": field_schema(field, define)}}}
        elif not field.is_repeated and len(fields) < MAX_QUERY_DEPTH:
            yield from _query(binding, fields, define)
