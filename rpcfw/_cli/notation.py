"""Formats schemas as Python signatures, message classes and example calls.

Used by `rpcfw describe` and by error messages that show a signature.
"""

from __future__ import annotations

import base64
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from rpcfw._cli.samples import sample_arguments, simplest_method
from rpcfw._core.interface import CallKind, Schema
from rpcfw._core.interface.notation import spell
from rpcfw._core.text.addresses import DEFAULT_ENDPOINT
from rpcfw._core.text.printable import as_line

DEFAULT_REGISTRY = "zeroconf://"
_MAX_LINE = 96


def signature(method: Schema, definitions: Mapping[str, Schema]) -> str:
    """Format a signature such as ``async def get(order_id: int) -> Order``, wrapping it if it is long."""
    parameters = [as_line(one) for one in parameters_of(method, definitions, constraints=True)]
    result = as_line(spell(method["result"], definitions, constraints=True))
    streams = CallKind(method["kind"]).streams_out
    head = as_line(f"{'def' if streams else 'async def'} {method['name']}(")
    end = f") -> {f'AsyncIterator[{result}]' if streams else result}"
    line = f"{head}{', '.join(parameters)}{end}"
    if len(line) <= _MAX_LINE or not parameters:
        return line
    return "\n".join([head, *(f"    {parameter}," for parameter in parameters), end])


def parameters_of(
    method: Schema, definitions: Mapping[str, Schema], *, constraints: bool = False
) -> list[str]:
    """Format each parameter in Python syntax, such as ``limit: int = 100``."""
    found = []
    for parameter in method["parameters"]:
        declared = spell(parameter["type"], definitions, constraints=constraints)
        declared = f"AsyncIterator[{declared}]" if parameter.get("stream") else declared
        found.append(f"{parameter['name']}: {declared}{_default(parameter)}")
    return found


def remarks(method: Schema) -> list[str]:
    """List the method options that a signature does not show, such as ``raises OutOfStock`` or ``idempotent``."""
    errors = ", ".join(error["name"] for error in method["raises"])
    found = [f"raises {errors}"] if errors else []
    found += ["idempotent"] if method["idempotent"] else []
    found += ["one-way"] if method["oneway"] else []
    found += [f"timeout {method['timeout_s']:g} s"] if method["timeout_s"] is not None else []
    return found + [_marker(marker) for marker in method.get("markers", ())]


def _marker(marker: Mapping[str, Any]) -> str:
    """Format a decorator recorded in a schema, such as ``access(roles=['admin'])``, omitting empty arguments."""
    values = ", ".join(f"{name}={value!r}" for name, value in marker["values"].items() if value)
    return f"{marker['name']}({values})" if values else str(marker["name"])


def messages(schema: Schema, methods: Mapping[str, Schema]) -> list[str]:
    """Return a Python class definition for each message type that the given methods use."""
    return list(_Messages(schema["definitions"]).of_all(methods.values()))


def sample_call(schema: Schema, endpoint: str = "") -> str:
    """Return an example command that calls the service's simplest method."""
    method = simplest_method(schema)
    sample = ["rpcfw", "call", shlex.quote(f"{schema['service']}.{method['name']}")]
    sample += sample_arguments(method, schema["definitions"])
    if endpoint not in ("", DEFAULT_ENDPOINT):
        sample.append(f"--endpoint {shlex.quote(endpoint)}")
    return " ".join(sample)


def indented(text: str, spaces: int = 4) -> str:
    """Indent each line that is not empty."""
    return "\n".join(" " * spaces + line if line else line for line in text.splitlines())


def _default(named: Schema) -> str:
    if named["required"]:
        return ""
    if "default" not in named:
        return " = ..."
    default = named["default"]
    if named["type"]["kind"] == "bytes" and isinstance(default, str):
        default = base64.b64decode(default)  # schemas store bytes as base64
    return f" = {default!r}"


class _Messages:
    """Formats the message types that a service's methods refer to as Python class definitions."""

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions
        self._seen: set[str] = set()

    def of_all(self, methods: Any) -> Iterator[str]:
        for method in methods:
            for parameter in method["parameters"]:
                yield from self._of(parameter["type"])
            yield from self._of(method["result"])
            for error in method["raises"]:
                yield from self._of(error["type"], "Exception")

    def _of(self, schema: Schema, parent: str = "") -> Iterator[str]:
        kind = schema["kind"]
        if kind == "ref" and schema["name"] not in self._seen:
            self._seen.add(schema["name"])
            definition = self._definitions[schema["name"]]
            yield self._class(definition, parent)
            for field in definition["fields"]:
                yield from self._of(field["type"])
        elif kind == "enum" and "name" in schema and f"enum {schema['name']}" not in self._seen:
            self._seen.add(f"enum {schema['name']}")
            head = as_line(f"class {schema['name']}(Enum):")
            yield f"{head}\n    {' | '.join(map(repr, schema['values']))}"
        elif kind == "union":
            for member in schema["members"]:
                yield from self._of(member)
        elif kind == "tuple":
            for item in schema["items"]:
                yield from self._of(item)
        elif kind in ("array", "set"):
            yield from self._of(schema["items"])
        elif kind == "map":
            yield from self._of(schema["values"])

    def _class(self, definition: Schema, parent: str) -> str:
        tag = definition.get("tag")
        lines = [f"{tag['field']}: Literal[{tag['value']!r}]"] if tag else []
        lines += [
            f"{f['name']}: {spell(f['type'], self._definitions, constraints=True)}{_default(f)}"
            for f in definition["fields"]
        ]
        body = "\n".join(map(as_line, lines)) or "pass"
        head = as_line(f"class {definition['name']}{f'({parent})' if parent else ''}:")
        return f"{head}\n{indented(body)}"


__all__ = [
    "DEFAULT_ENDPOINT",
    "DEFAULT_REGISTRY",
    "indented",
    "messages",
    "parameters_of",
    "remarks",
    "sample_call",
    "signature",
]
