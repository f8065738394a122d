"""Describes a method as a tool, and converts its arguments and results. They have the same JSON as over HTTP."""

import json
from types import GenericAlias
from typing import Any

import msgspec

from rpcfw._core.interface import MethodSpec
from rpcfw._core.tree import node_of
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.http.encodings import JSON
from rpcfw._protocols.http.gateway import codec_class
from rpcfw._protocols.http.routing.routes import Route, operations_of
from rpcfw._protocols.http.schemas.json_schema import Json
from rpcfw._protocols.mcp.field_names import FieldNames
from rpcfw._protocols.mcp.markers import NAME, NAME_RULE, ToolMarker
from rpcfw._protocols.mcp.media import check_media, content_blocks, holds_media
from rpcfw._protocols.mcp.quoted_arguments import unquoted
from rpcfw._protocols.mcp.schemas import input_schema, output_schema
from rpcfw.errors import Code, InterfaceError, RpcError


class Tool:
    """A method that clients can call as a tool.

    Attributes:
        listed: The tool's entry in the result of ``tools/list``.

    Raises:
        InterfaceError: The method cannot be a tool.
    """

    def __init__(self, method: ServedMethod, marker: ToolMarker, docstring: str) -> None:
        spec = self.spec = method.spec
        self.name, self.max_items = marker.name or spec.name, marker.max_items
        if not NAME.fullmatch(self.name):
            raise InterfaceError(f"{spec.path}: {NAME_RULE}; use {marker!r}(name=...)")
        *_, operation = operations_of(spec)  # the last one is `POST /Service/method`
        self._result = node_of(GenericAlias(list, spec.result) if spec.kind.streams_out else spec.result)
        self._has_media = holds_media(self._result)
        try:
            _check_method(spec)
            # The empty dict means no additional encodings, because MCP only uses JSON.
            self.codec = codec_class(operation)(operation, method, {})
        except TypeError as error:
            fix = f"remove {marker!r}, or mark another method that calls this one"
            raise InterfaceError(f"{spec.path} cannot be a tool: {error}; {fix}") from None
        check_media(self._result, spec.path)
        self._field_names = FieldNames(operation.in_body)
        self.listed: Json = {
            "name": self.name,
            "description": marker.description or docstring or spec.path,
            "inputSchema": input_schema(operation.in_body, docstring),
            "annotations": _hints(spec, marker),
        }
        if marker.title:
            self.listed["title"] = marker.title
        self._is_wrapped = False
        # A result with media has no structured content, because clients would show its base64 to the model as text.
        if not self._has_media:
            self.listed["outputSchema"], self._is_wrapped = output_schema(spec)

    def arguments(self, data: bytes) -> tuple[Any, ...]:
        """Decode the arguments. Raises MessageError for an unknown field, and RpcError for any other problem."""
        try:
            return self._decode(data)
        except RpcError as error:
            # This is the second choice, because a parameter's own validator may expect the text.
            parsed = error.code is Code.INVALID_ARGUMENT and unquoted(data, self.listed["inputSchema"])
            if not parsed:
                raise
        return self._decode(parsed)

    def _decode(self, data: bytes) -> tuple[Any, ...]:
        # Decode the data as the JSON body of an HTTP request that has no path values and no query string.
        arguments = self.codec.arguments((), "", data, (JSON, ""))
        self._field_names.check(data)
        return arguments

    def result(self, data: bytes) -> Json:
        """Return the result of ``tools/call``, given the JSON of the method's result or of its list of items."""
        if self._has_media:
            return {"content": [*content_blocks(self._result, msgspec.json.decode(data))]}
        structured = b'{"result":%b}' % data if self._is_wrapped else data
        # The model reads a string result without JSON's quotes and escapes, and any other result as JSON.
        text = json.loads(data) if self.codec.is_text and data[:1] == b'"' else data.decode()
        return {"content": [{"type": "text", "text": text}], "structuredContent": msgspec.Raw(structured)}


def _check_method(spec: MethodSpec) -> None:
    if spec.kind.streams_in:
        raise TypeError("it takes a stream")
    if any(each._is_internal for each in spec.markers):
        raise TypeError("only a transaction can call it")


def _hints(spec: MethodSpec, marker: ToolMarker) -> Json:
    is_read = any(each.verb == "GET" if isinstance(each, Route) else each._is_read for each in spec.markers)
    hints: Json = {}
    if is_read and not marker.destructive:
        hints["readOnlyHint"] = True
    if spec.idempotent:
        hints["idempotentHint"] = True
    given = {
        "readOnlyHint": marker.read_only,
        "destructiveHint": marker.destructive,
        "idempotentHint": marker.idempotent,
        "openWorldHint": marker.open_world,
    }
    return hints | {name: value for name, value in given.items() if value is not None}
