"""Generates example arguments that match a method's types, quoted for the shell."""

import json
import math
import shlex
from collections.abc import Mapping
from typing import Any

from rpcfw._core.interface import CallKind, Schema
from rpcfw.generic import has_references

_SAMPLES: Mapping[str, Any] = {
    "bool": True,
    "bytes": "text",
    "any": 1,
    "null": None,
    "datetime": "2026-01-31T12:00:00Z",
    "date": "2026-01-31",
    "time": "12:00:00",
    "timedelta": 1.5,
    "decimal": "1.5",
    "uuid": "00000000-0000-4000-8000-000000000000",
}
_MAX_DEPTH = 8
_MAX_PARTS = 100
_MAX_CHARS = 100
"""Maximum length of an example string, since a server's schema can require any length."""


def sample_arguments(method: Schema, definitions: Mapping[str, Schema]) -> list[str]:
    """Return ``key=value`` for each required argument, using ``...`` if no example can be generated."""
    needed = [p for p in method["parameters"] if p["required"] and not p.get("stream")]
    return [f"{shlex.quote(p['name'])}={_typed(Sampler(definitions).of(p['type']))}" for p in needed]


def callable_methods(schema: Schema) -> dict[str, Schema]:
    """Return the methods of a service that can be called from a shell: those without references."""
    definitions = schema["definitions"]
    return {name: one for name, one in schema["methods"].items() if not has_references(one, definitions)}


def simplest_method(schema: Schema) -> Schema:
    """Choose the method for an example call, preferring methods with no stream, few arguments and short values."""

    def effort(method: Schema) -> tuple[bool, int, int]:
        needed = [p for p in method["parameters"] if p["required"]]
        sizes = [len(_typed(Sampler(schema["definitions"]).of(p["type"]))) for p in needed]
        # Sizes are compared coarsely, so that the first method wins among similar ones.
        return CallKind(method["kind"]).streams_in, len(needed), sum(sizes) // 20

    found: Schema = min(callable_methods(schema).values(), key=effort)
    return found


def _typed(value: Any) -> str:
    """Format a value for use in a ``key=value`` command line argument."""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return text if text == "..." else shlex.quote(text)


class Sampler:
    """Generates example values from a schema.

    The size of each value is limited, because the schema may be recursive or malicious.
    """

    def __init__(self, definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions
        self._left = _MAX_PARTS

    def of(self, schema: Schema, depth: int = 0) -> Any:
        """Return an example value for a type, or the string "..." if none can be generated."""
        self._left -= 1
        kind, constraints = schema["kind"], schema.get("constraints", {})
        if depth > _MAX_DEPTH or self._left < 0 or "pattern" in constraints:
            return "..."
        if kind == "int":
            return math.ceil(_within(1, constraints, step=1))
        if kind == "float":
            return _within(1.5, constraints, step=0.5)
        if kind == "str":
            padded = "text".ljust(min(constraints.get("min_length", 0), _MAX_CHARS), "t")
            return padded[: constraints.get("max_length")]
        if kind == "enum":
            return schema["values"][0]
        if kind == "union":
            members = [member for member in schema["members"] if member["kind"] != "null"]
            return self.of(members[0], depth + 1)
        if kind in ("array", "set"):
            return [self.of(schema["items"], depth + 1)]
        if kind == "tuple":
            return [self.of(item, depth + 1) for item in schema["items"]]
        if kind == "map":
            key = self.of(schema["keys"], depth + 1)
            text = key if isinstance(key, str) else json.dumps(key)
            return {text: self.of(schema["values"], depth + 1)}
        if kind == "ref":
            return self._object(self._definitions[schema["name"]], depth)
        return _SAMPLES.get(kind, "...")

    def _object(self, definition: Schema, depth: int) -> dict[str, Any]:
        tag = definition.get("tag")
        needed = {field["name"]: field["type"] for field in definition["fields"] if field["required"]}
        return {
            **({tag["field"]: tag["value"]} if tag else {}),
            **{name: self.of(part, depth + 1) for name, part in needed.items()},
        }


def _within(value: float, constraints: Mapping[str, Any], step: float) -> float:
    """Clamp a number to the range that a field's constraints allow.

    If a bound is exclusive, the result stays at least `step` away from it.
    """
    least = max(constraints.get("ge", -math.inf), constraints.get("gt", -math.inf) + step)
    most = min(constraints.get("le", math.inf), constraints.get("lt", math.inf) - step)
    return float(min(max(value, least), most))
