"""Builds the OpenAPI 3.1 document of a set of services from their HTTP operations."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.codec.send.json import check_representable
from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter, ServiceSpec
from rpcfw._core.interface.http_mapping import PARAMETER, status_of_declared
from rpcfw._core.method_codec import codec_of
from rpcfw._core.tree import Record, node_of
from rpcfw._protocols.http.encodings import BINARY, EVENT_STREAM, FORMS, JSON, NDJSON
from rpcfw._protocols.http.failures.error_format import ErrorFormat
from rpcfw._protocols.http.fastapi_parameters import marker_of
from rpcfw._protocols.http.json_types import (
    accepts_array,
    file_type,
    form_of,
    is_bytes,
    item_type,
    members_of,
)
from rpcfw._protocols.http.operations import Operation
from rpcfw._protocols.http.parts.query import QueryParameters
from rpcfw._protocols.http.parts.result import WITHOUT_BODY
from rpcfw._protocols.http.router import Router
from rpcfw._protocols.http.routes import operations_of
from rpcfw._protocols.http.schemas.json_schema import (
    Json,
    Schemas,
    any_of,
    description_of,
    object_of,
    unique_name,
)
from rpcfw.auth import ClientCertificates
from rpcfw.auth.login import Login
from rpcfw.auth.rules import AccessRule
from rpcfw.errors import Code, RpcError, error_info

_SCHEMES: Final = {"bearer": {"type": "http", "scheme": "bearer"}, "mutualTLS": {"type": "mutualTLS"}}
_RAW: Final = {"schema": {"type": "string", "format": "binary"}}


def document_of(
    specs: Sequence[ServiceSpec],
    title: str | None,
    middleware: Sequence[Any],
    errors: ErrorFormat | None,
    rest_only: bool,
    proto_json: bool,
) -> Json:
    """Return the OpenAPI document for the services of a server. Raises InterfaceError if a route is invalid."""
    methods = [method for spec in specs for method in spec.methods.values()]
    operations = [
        operation
        for method in filter(_is_available, methods)
        for operation in operations_of(method, proto_json)
    ]
    if rest_only:
        operations = [each for each in operations if each.is_rest]
        specs = [spec for spec in specs if any(each.method.service == spec.name for each in operations)]
    Router(operations)  # rejects conflicting routes
    logins = [layer for layer in middleware if isinstance(layer, Login)]
    schemes = {
        "mutualTLS" if isinstance(authenticator, ClientCertificates) else "bearer"
        for login in logins
        for authenticator in login.authenticators
    } or {"bearer" for method in methods if method.marker(AccessRule)}
    schemas, paths, templates, taken = Schemas(), dict[str, Json](), dict[str, str](), set[str]()
    for operation in operations:
        method, verb = operation.method, operation.verb.lower()
        # OpenAPI forbids paths that differ only in the names of their parameters.
        path = templates.setdefault(PARAMETER.sub("{}", operation.path.template), operation.path.documented)
        if verb not in paths.setdefault(path, {}):
            name = re.sub(r"\W", "_", method.path) + (f"_{verb}" if operation.is_rest else "")
            described = {
                "operationId": unique_name(name, taken),
                **_operation(operation, path, schemas, errors),
            }
            paths[path][verb] = described | (
                {"security": []} if schemes and _is_public(method, logins) else {}
            )
    paths, definitions = schemas.resolve(paths)
    document: Json = {
        "openapi": "3.1.0",
        "info": {
            "title": title or ", ".join(spec.name for spec in specs),
            "version": ", ".join(dict.fromkeys(spec.version for spec in specs if spec.version)) or "0",
        },
        "tags": [{"name": spec.name} | ({"description": spec.doc} if spec.doc else {}) for spec in specs],
        "paths": paths,
        "components": {"schemas": definitions},
    }
    if schemes:
        document["components"]["securitySchemes"] = {name: dict(_SCHEMES[name]) for name in sorted(schemes)}
        document["security"] = [{name: []} for name in sorted(schemes)]
    return document


def _is_available(method: MethodSpec) -> bool:
    """Return whether all types of a method can be represented in JSON, which the gateway requires."""
    try:
        for parameter in method.parameters:
            plan_of(parameter.type, reveal=True).json_decoder()
        check_representable(node_of(method.result))
        json_encoder(method.result)
    except TypeError:
        return False
    return not codec_of(method).has_references


def _is_public(method: MethodSpec, logins: Sequence[Login]) -> bool:
    if logins:
        return all(login.is_public(method) for login in logins)
    rules = [marker for marker in method.markers if isinstance(marker, AccessRule)]
    return bool(rules) and all(rule.is_public for rule in rules)


def _operation(operation: Operation, path: str, schemas: Schemas, hook: ErrorFormat | None) -> Json:
    method = operation.method
    summary, _, description = method.doc.partition("\n\n")
    in_path = zip(operation.path.parameters, PARAMETER.findall(path), strict=True)
    listed = [
        each for each in operation.query.parameters if getattr(marker_of(each)[1], "include_in_schema", True)
    ]
    in_query = QueryParameters(tuple(listed)).fields if operation.query.model in listed else listed
    parts: Json = {
        "tags": [method.service],
        "summary": " ".join(summary.split()),
        "description": description,
        "parameters": [
            *(_parameter(parameter, name, "path", schemas) for parameter, (name, _) in in_path),
            *(_parameter(parameter, parameter.name, "query", schemas) for parameter in in_query),
        ],
    }
    if operation.is_proto:
        from rpcfw._protocols.http.transcoding.schemas import proto_operation

        parts |= proto_operation(operation, path, schemas, hook)
    else:
        parts["requestBody"] = _request_body(operation, schemas)
        parts["responses"] = _responses(operation, schemas, hook)
    return {key: value for key, value in parts.items() if value}


def _parameter(parameter: Parameter, name: str, place: str, schemas: Schemas) -> Json:
    described = {"name": name, "in": place, "required": place == "path" or parameter.default is REQUIRED}
    schema = schemas.field(parameter.type, parameter.default, "validation")
    if getattr(marker_of(parameter)[1], "deprecated", None):
        described["deprecated"] = True
    if "description" in schema:
        described["description"] = schema["description"]
    if form_of(parameter.type) == "json" and members_of(parameter.type) != [bytes]:
        return {**described, "content": {JSON: {"schema": schema}}}
    schema = _without_null(schema)
    if "items" in schema:  # a URL cannot express an empty list
        schema["items"] = _without_null(schema["items"])
        if described["required"]:
            schema.setdefault("minItems", 1)
    return {**described, "schema": schema}


def _without_null(schema: Json) -> Json:
    """Remove null from a union, because a URL can express None only by omitting the parameter."""
    members = [member for member in schema.get("anyOf", ()) if member != {"type": "null"}]
    rest = {key: value for key, value in schema.items() if key != "anyOf"}
    return any_of(members) | rest if members else schema


def _form_body(fields: Sequence[Parameter], schemas: Schemas) -> Json:
    properties, encoding = dict[str, Json](), dict[str, Json]()
    for each in fields:
        if file_type(each.type):
            properties[each.name] = (
                {"type": "array", "items": _RAW["schema"]} if item_type(each.type) else _RAW["schema"]
            )
        else:
            properties[each.name] = _without_null(schemas.field(each.type, each.default, "validation"))
            encoding |= {each.name: {"contentType": JSON}} if form_of(each.type) == "json" else {}
    required = [each.name for each in fields if each.default is REQUIRED]
    if fields and fields[-1].is_stream and len(required) < len(fields):
        required.pop()  # generators send required fields first, but the streamed file must be last
    content = {"schema": object_of(properties, required)} | ({"encoding": encoding} if encoding else {})
    media_type = FORMS[1] if encoding or any(file_type(each.type) for each in fields) else FORMS[0]
    return {"required": any(each.default is REQUIRED for each in fields), "content": {media_type: content}}


def _request_body(operation: Operation, schemas: Schemas) -> Json:
    if operation.form:
        return _form_body([*operation.form.fields, *filter(None, [operation.stream])], schemas)
    if (stream := operation.method.stream_parameter) is not None:
        if is_bytes(stream.type):
            return {"content": {BINARY: _RAW}}
        content = {NDJSON[0]: {"schema": schemas.of(stream.type, "validation")}}
        if accepts_array(stream):  # most generators do not support newline-delimited JSON
            content[JSON] = {"schema": {"type": "array", "items": content[NDJSON[0]]["schema"]}}
        return {"description": "A stream with one item per line.", "content": content}
    if not operation.in_body:
        return {}
    fields = {each.name: schemas.field(each.type, each.default, "validation") for each in operation.in_body}
    required = [each.name for each in operation.in_body if each.default is REQUIRED]
    schema = fields[operation.in_body[0].name] if operation.body.is_whole else object_of(fields, required)
    return {"required": bool(required), "content": {JSON: {"schema": schema}}}


def _responses(operation: Operation, schemas: Schemas, hook: ErrorFormat | None) -> Json:
    statuses = (int(operation.result.status), *operation.result.other_statuses)
    responses = {str(status): _result(operation, status, schemas, hook) for status in statuses}
    errors = _errors(operation.method, schemas, hook)
    for status, response in responses.items():
        # An error can have this status too.
        if error := errors.pop(status, None) or errors.get(f"{status[0]}XX"):
            bodies = [
                each["content"][JSON]["schema"] for each in (response, error) if JSON in each["content"]
            ]
            response["content"][JSON] = {"schema": any_of(bodies)}
        elif status[0] == "3" and status != "304":
            response["headers"] = {"Location": {"schema": {"type": "string"}}}
    return responses | errors


def _result(operation: Operation, status: int, schemas: Schemas, hook: ErrorFormat | None) -> Json:
    method, results = operation.method, members_of(operation.method.result)
    # A redirect has no body if the result can be None.
    if status in WITHOUT_BODY or (300 <= status <= 399 and node_of(method.result).inner not in results):
        return {"description": "The call succeeded."}
    if media_type := operation.result.media_type.partition(";")[0].strip():
        if media_type.startswith("text/"):
            return {"description": "The result.", "content": {media_type: {"schema": {"type": "string"}}}}
        return {"description": "The result.", "content": {BINARY: _RAW, media_type: _RAW}}  # for generators
    if method.kind.streams_out and is_bytes(method.result) and not operation.result.events:
        return {"description": "A stream of bytes.", "content": {BINARY: _RAW, "*/*": _RAW}}
    result = schemas.of(
        operation.result.field.type if operation.result.field else method.result, "serialization"
    )
    if not method.kind.streams_out:
        return {"description": "The result.", "content": {JSON: {"schema": result}}}
    line = any_of(
        [object_of({"result": result}), object_of({"error": _any_error(method.raises, schemas, hook)})]
    )
    formats: list[tuple[str, Json]] = [
        (NDJSON[0], {"schema": line}),
        (EVENT_STREAM, {"schema": {"type": "string"}}),
    ]
    return {
        "description": "A stream with one item per line or event. The last event is named end or error.",
        "content": dict(reversed(formats) if operation.result.events else formats),
    }


def _errors(method: MethodSpec, schemas: Schemas, hook: ErrorFormat | None) -> Json:
    """Return the error responses of a method. An undeclared error can have the same status as a declared one."""
    by_status: dict[str, list[type[Exception]]] = {"4XX": [], "5XX": []}
    for error in method.raises:
        by_status.setdefault(str(status_of_declared(error)), []).append(error)
    for status in filter(None, hook.bodies) if hook else ():
        by_status.setdefault(str(status), [])
    return {
        status: {
            "description": ", ".join(error_info(error).reason for error in errors) or "The call failed.",
            "content": {JSON: {"schema": _any_error(errors, schemas, hook, status)}},
        }
        for status, errors in sorted(by_status.items())
    }


def _any_error(
    declared: Sequence[type[Exception]], schemas: Schemas, hook: ErrorFormat | None, status: str = ""
) -> Json:
    """Return the schema of the errors that can have a status, or of all errors."""
    by_status = hook.bodies.items() if hook else ()
    bodies = [
        body for at, every in by_status if not status or at is None or str(at) == status for body in every
    ]
    defaults = (*declared, RpcError) if hook is None or hook.keeps_default or not bodies else ()
    own = [schemas.of(body, "serialization") for body in bodies]
    return any_of([*own, *(_error(error, schemas) for error in defaults)])


def _error(error: type[Exception], schemas: Schemas) -> Json:
    def build() -> Json:
        info, text = error_info(error), {"type": "string"}
        code: Json = {**text, "const": info.code.name}
        reason: Json = {**text, "const": info.reason}
        details, described = object_of({"args": {"type": "array", "items": {}}}), description_of(error)
        if error is RpcError:
            code = reason = {**text, "enum": [each.name for each in Code]}
            details = {"type": "object", "additionalProperties": True}
            described = {"description": "An error that the method does not declare."}
        elif isinstance(record := node_of(error), Record):
            details = object_of({each.name: schemas.of(each.type, "serialization") for each in record.fields})
        return described | object_of({"code": code, "reason": reason, "message": text, "details": details})

    return schemas.define(error, "serialization", build)
