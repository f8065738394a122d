"""Formats schemas as Python signatures, message classes and example calls.

Used by `rpcfw describe` and by error messages that show a signature.
"""

import base64
import shlex
from collections.abc import Mapping
from typing import Any

from rpcfw._cli.samples import sample_arguments, simplest_method
from rpcfw._core.interface import CallKind, Schema
from rpcfw._core.interface.notation import spell
from rpcfw._core.text.addresses import DEFAULT_ENDPOINT as DEFAULT_ENDPOINT  # noqa: PLC0414  # for the commands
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
    if method["idempotent"]:
        found.append("idempotent")
    if method["oneway"]:
        found.append("one-way")
    if method["timeout_s"] is not None:
        found.append(f"timeout {method['timeout_s']:g} s")
    return found + [_marker(marker) for marker in method.get("markers", ())]


def _marker(marker: Mapping[str, Any]) -> str:
    """Format a decorator recorded in a schema, such as ``access(roles=['admin'])``, omitting empty arguments."""
    values = ", ".join(f"{name}={value!r}" for name, value in marker["values"].items() if value)
    return f"{marker['name']}({values})" if values else str(marker["name"])


def messages(schema: Schema, methods: Mapping[str, Schema]) -> list[str]:
    """Return a Python class definition for each message type that the given methods use."""
    definitions, classes = schema["definitions"], dict[str, str]()

    def add(part: Schema, parent: str = "") -> None:
        kind = part["kind"]
        if kind == "ref" and part["name"] not in classes:
            definition = definitions[part["name"]]
            classes[part["name"]] = _class(definition, definitions, parent)
            for field in definition["fields"]:
                add(field["type"])
        elif kind == "enum" and "name" in part and f"enum {part['name']}" not in classes:
            head = as_line(f"class {part['name']}(Enum):")
            classes[f"enum {part['name']}"] = f"{head}\n    {' | '.join(map(repr, part['values']))}"
        elif kind in ("union", "tuple"):
            for member in part["members" if kind == "union" else "items"]:
                add(member)
        elif kind in ("array", "set", "map"):
            add(part["values" if kind == "map" else "items"])

    for method in methods.values():
        for parameter in method["parameters"]:
            add(parameter["type"])
        add(method["result"])
        for error in method["raises"]:
            add(error["type"], "Exception")
    return [*classes.values()]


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


def _class(definition: Schema, definitions: Mapping[str, Schema], parent: str) -> str:
    tag = definition.get("tag")
    lines = [f"{tag['field']}: Literal[{tag['value']!r}]"] if tag else []
    lines += [
        f"{f['name']}: {spell(f['type'], definitions, constraints=True)}{_default(f)}"
        for f in definition["fields"]
    ]
    body = "\n".join(map(as_line, lines)) or "pass"
    head = as_line(f"class {definition['name']}{f'({parent})' if parent else ''}:")
    return f"{head}\n{indented(body)}"
