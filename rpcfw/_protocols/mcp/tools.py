"""Describes a method as a tool, and converts its arguments and results. They have the same JSON as over HTTP."""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec

from rpcfw._core.codec import MessageError
from rpcfw._core.interface import REQUIRED, MethodSpec
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.http.gateway import codec_class
from rpcfw._protocols.http.parts.values import raw_struct
from rpcfw._protocols.http.routing.routes import Route, operations_of
from rpcfw._protocols.http.schemas.json_schema import Json, Schemas, object_of
from rpcfw._protocols.mcp.markers import NAME, NAME_RULE, ToolMarker
from rpcfw.errors import InterfaceError

_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_DEFINITIONS: Final = "#/$defs/"
_KEPT: Final = ("$ref", "type", "const", "enum", "title", "description", "contentEncoding")
_SUBSCHEMAS: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")


class Tool:
    """A method that clients can call as a tool.

    Attributes:
        listed: The tool's entry in the result of ``tools/list``.

    Raises:
        InterfaceError: The method cannot be a tool.
    """

    def __init__(self, method: ServedMethod, marker: ToolMarker, description: str) -> None:
        spec = self.spec = method.spec
        self.name, self.max_items = marker.name or spec.name, marker.max_items
        if not NAME.fullmatch(self.name):
            raise InterfaceError(f"{spec.path}: {NAME_RULE}; use {marker!r}(name=...)")
        *_, operation = operations_of(spec)
        try:
            if spec.kind.streams_in:
                raise TypeError("it takes a stream")
            if any(hasattr(each, "_is_internal") for each in spec.markers):
                raise TypeError("only a transaction can call it")
            self.codec = codec_class(operation)(operation, method, {})
        except TypeError as error:
            fix = f"remove {marker!r}, or mark another method that calls this one"
            raise InterfaceError(f"{spec.path} cannot be a tool: {error}; {fix}") from None
        self._names = [each.name for each in operation.in_body]
        self._keys: msgspec.json.Decoder[Any] = msgspec.json.Decoder(
            raw_struct(tuple(self._names), is_closed=True)
        )
        schemas = Schemas()
        properties = {
            each.name: schemas.field(each.type, each.default, "validation") for each in operation.in_body
        }
        inputs = object_of(properties, [each.name for each in operation.in_body if each.default is REQUIRED])
        output, self._is_wrapped = _output_schema(spec)
        self.listed: Json = {
            "name": self.name,
            "description": description or spec.path,
            "inputSchema": {"$schema": _DIALECT, **_resolved(schemas, inputs), "additionalProperties": False},
            "outputSchema": _portable(output),
            "annotations": _hints(spec, marker),
        }

    def check_names(self, arguments: bytes) -> None:
        """Raise MessageError for an unknown argument. Models misspell names, and must learn that they have."""
        try:
            self._keys.decode(arguments)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            expected = ", ".join(self._names) or "none"
            raise MessageError(
                f"invalid arguments ({error!s:.200}); the parameters are: {expected}"
            ) from None

    def result(self, data: bytes) -> Json:
        """Return the result of ``tools/call``, given the JSON of the method's result or of its list of items."""
        structured = b'{"result":%b}' % data if self._is_wrapped else data
        text = json.loads(data) if self.codec.is_text and data[:1] == b'"' else data.decode()
        return {"content": [{"type": "text", "text": text}], "structuredContent": msgspec.Raw(structured)}


def _hints(spec: MethodSpec, marker: ToolMarker) -> Json:
    is_read = any(
        each.verb == "GET" if isinstance(each, Route) else hasattr(each, "_is_read") for each in spec.markers
    )
    read_only = (is_read and not marker.destructive) or None if marker.read_only is None else marker.read_only
    hints = {
        "readOnlyHint": read_only,
        "destructiveHint": marker.destructive,
        "idempotentHint": spec.idempotent or None,
    }
    return {name: value for name, value in hints.items() if value is not None}


def _resolved(schemas: Schemas, root: Json) -> Json:
    root, definitions = schemas.resolve(root, _DEFINITIONS)
    return {**root, "$defs": definitions} if definitions else root


def _output_schema(spec: MethodSpec) -> tuple[Json, bool]:
    """Return the schema of a method's result, and whether it is wrapped. Before 2026-07-28, it must be an object."""
    schemas = Schemas(guesses_serializers=False)
    result = schemas.of(spec.result, "serialization")
    if spec.kind.streams_out:
        result = {"type": "array", "items": result}
    whole = _resolved(schemas, result)
    if (reference := whole.pop("$ref", None)) is not None:
        name, definitions = reference.removeprefix(_DEFINITIONS), whole["$defs"]
        is_recursive = json.dumps(reference) in json.dumps(definitions)
        whole = (definitions[name] if is_recursive else definitions.pop(name)) | whole
    if whole.get("type") == "object":
        return whole, False
    return _resolved(schemas, object_of({"result": result})), True


def _portable(schema: Any) -> Any:
    """Reduce a schema to its structure, because clients validate a result after the method has already run.

    Constraints describe the input, so a default, a masked secret or a naive datetime can violate them. No field is
    required, because a client keeps the schema while a deployment adds or removes fields.
    """
    if not isinstance(schema, dict):
        return [*map(_portable, schema)] if isinstance(schema, list) else schema
    kept = {key: value for key, value in schema.items() if key in _KEPT}
    for key, value in schema.items():
        if key in ("properties", "$defs"):
            kept[key] = {name: _portable(part) for name, part in value.items()}
        elif key in _SUBSCHEMAS and not (key == "additionalProperties" and value is False):
            kept["anyOf" if key == "oneOf" else key] = _portable(value)
    return kept
