"""Converts ``google.api.http`` annotations to `HttpRule` decorators."""

import json
import re
from collections.abc import Iterator
from typing import Any

from rpcfw._protocols.http.routing.markers import VARIABLE, bindings_of, rule_of
from rpcfw.errors import InterfaceError
from rpcfw_codegen.proto.names import ProtoNames


class Routes:
    """Converts the annotations of one file, and adds those that it cannot convert to `warnings`."""

    def __init__(self, names: ProtoNames, warnings: list[str]) -> None:
        self._names = names
        self._warnings = warnings
        self._owners: dict[tuple[str, str], str] = {}

    def decorators(self, method: Any) -> Iterator[str]:
        """Yield the source code of a decorator for each of a method's routes."""
        for binding in bindings_of(method):
            try:
                yield self._decorator(method, binding)
            except InterfaceError as error:
                self._warnings.append(f"{method.full_name}: a google.api.http route was skipped: {error}")

    def _decorator(self, method: Any, binding: Any) -> str:
        rule = rule_of(method, binding)
        request = method.input_type
        # Routes conflict if only their variable names differ. Reduce ``{id}`` to ``*``, and ``{name=a/*}`` to ``a/*``.
        shape = VARIABLE.sub(lambda found: (found[2] or "*") if found[1] else found[0], rule.path)
        if (owner := self._owners.setdefault((rule.verb, shape), method.full_name)) != method.full_name:
            raise InterfaceError(f"{owner} also has the route {rule.verb} {shape}")
        path = re.sub(r"(?<=\{)[\w.]+", lambda found: self._python_path(request, found[0]), rule.path)
        arguments = f'"{rule.verb}", {json.dumps(path, ensure_ascii=False)}'
        for option, message in ("body", request), ("response_body", method.output_type):
            if name := getattr(rule, option):
                arguments += f', {option}="{name if name == "*" else self._python_path(message, name)}"'
        return f"@rpcfw.grpc.HttpRule({arguments})"

    def _python_path(self, message: Any, path: str) -> str:
        """Return the attribute names that lead to a nested field."""
        attributes: list[str] = []
        for name in path.split("."):
            attributes.append(self._names.attributes(message)[name])
            message = message.fields_by_name[name].message_type
        return ".".join(attributes)
