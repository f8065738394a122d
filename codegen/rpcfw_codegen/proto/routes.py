"""Converts ``google.api.http`` annotations to `HttpRule` decorators."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from google.api import annotations_pb2
from google.protobuf.descriptor_pb2 import MethodOptions

from rpcfw._protocols.http.markers import VARIABLE, HttpRule
from rpcfw.errors import InterfaceError
from rpcfw_codegen.proto.names import attribute_names


class Routes:
    """Converts the annotations of one file, and adds those that it cannot convert to `warnings`."""

    def __init__(self, warnings: list[str]) -> None:
        self._warnings = warnings
        self._owners: dict[tuple[str, str], str] = {}

    def decorators(self, method: Any) -> Iterator[str]:
        """Yield the source code of a decorator for each of a method's routes."""
        options: Any = MethodOptions.FromString(method.GetOptions().SerializeToString())
        if not options.HasExtension(annotations_pb2.http):
            return
        first = options.Extensions[annotations_pb2.http]
        for rule in (first, *first.additional_bindings):
            try:
                route = self._route(method, rule)
            except InterfaceError as error:
                self._warnings.append(f"{method.full_name}: a google.api.http route was skipped: {error}")
                continue
            body = f', body="{route.body}"' if route.body else ""
            yield f'@rpcfw.grpc.HttpRule("{route.verb}", {json.dumps(route.path, ensure_ascii=False)}{body})'

    def _route(self, method: Any, rule: Any) -> HttpRule:
        verb, request = rule.WhichOneof("pattern"), method.input_type
        if verb in (None, "custom"):
            raise InterfaceError("only get, put, post, delete and patch are supported")
        if rule.response_body:
            raise InterfaceError("response_body is not supported")
        if method.client_streaming:
            raise InterfaceError("client streams are not supported")
        if request.file.package == "google.protobuf" and request.name != "Empty":
            raise InterfaceError(f"{request.full_name} is not supported as the request")

        def renamed(found: re.Match[str]) -> str:
            if found[1] is None:
                return found[0]
            name, field = _field(request, found[1])
            is_scalar = not (field.is_repeated or field.message_type or field.type == field.TYPE_BYTES)
            if not is_scalar or (found[2] not in (None, "*") and field.type != field.TYPE_STRING):
                raise InterfaceError(f"the type of {found[1]} cannot be used in a path")
            return f"{{{name}={found[2]}}}" if found[2] else f"{{{name}}}"

        if "." in rule.body:
            raise InterfaceError(f"the body {rule.body} is not a top-level field")
        body = rule.body if rule.body in ("", "*") else _field(request, rule.body)[0]
        route = HttpRule(verb.upper(), VARIABLE.sub(renamed, getattr(rule, verb)), body=body)
        shape = VARIABLE.sub(lambda found: (found[2] or "*") if found[1] else found[0], route.path)
        if (owner := self._owners.setdefault((verb, shape), method.full_name)) != method.full_name:
            raise InterfaceError(f"{owner} also has the route {route.verb} {shape}")
        return route


def _field(message: Any, path: str) -> tuple[str, Any]:
    """Return the Python path and the descriptor of a nested field."""
    names: list[str] = []
    field: Any = None
    for name in path.split("."):
        if message is None or name not in message.fields_by_name:
            raise InterfaceError(f"the request has no field {path}")
        names.append(attribute_names(message)[name])
        field = message.fields_by_name[name]
        is_dataclass = field.message_type and field.message_type.file.package != "google.protobuf"
        message = field.message_type if is_dataclass and not field.is_repeated else None
    return ".".join(names), field
