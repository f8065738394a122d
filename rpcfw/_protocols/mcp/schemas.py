"""The input and output schemas of a tool. They are those of OpenAPI, in a form that all MCP clients can use."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Final

from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter
from rpcfw._core.tree import node_of
from rpcfw._protocols.http.schemas.json_schema import Json, Schemas, object_of
from rpcfw._protocols.mcp.docstrings import parameter_descriptions

_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_DEFINITIONS: Final = "#/$defs/"
_NAMED_PARTS: Final = ("$defs", "properties", "patternProperties")
_PARTS: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
_CONSTRAINING_PARTS: Final = ("propertyNames", "contentSchema", "contains", "not", "if", "then", "else")
_PLAIN_KEYWORDS: Final = ("$ref", "type", "const", "enum", "title", "description", "contentEncoding")
_PORTABLE_KEYWORDS: Final = (*_PLAIN_KEYWORDS, *_PARTS, "$defs", "properties")


def input_schema(parameters: Sequence[Parameter], docstring: str) -> Json:
    """Return the schema of a tool's arguments."""
    schemas = Schemas()
    documented = parameter_descriptions(docstring)
    properties: Json = {}
    for parameter in parameters:
        schema = schemas.field(parameter.type, parameter.default, "validation")
        if description := _annotated_description(parameter) or documented.get(parameter.name):
            schema = {**schema, "description": description}
        properties[parameter.name] = schema
    required = [each.name for each in parameters if each.default is REQUIRED]
    whole = _inlined(_resolved(schemas, object_of(properties, required)))
    return {"$schema": _DIALECT, **whole, "additionalProperties": False}


def output_schema(spec: MethodSpec) -> tuple[Json, bool]:
    """Return the schema of a method's result, and whether it is wrapped. Before 2026-07-28, it must be an object."""
    schemas = Schemas(guesses_serializers=False)
    result = schemas.of(spec.result, "serialization")
    if spec.kind.streams_out:
        result = {"type": "array", "items": result}
    whole = _resolved(schemas, result)
    if reference := whole.pop("$ref", None):
        whole = whole["$defs"][reference.removeprefix(_DEFINITIONS)] | whole
    is_wrapped = whole.get("type") != "object"
    if is_wrapped:
        whole = _resolved(schemas, object_of({"result": result}))
    return _inlined(_portable(whole)), is_wrapped


def _annotated_description(parameter: Parameter) -> str:
    """Return the last description in `Annotated`: that of a `Field`, a `Meta` or a `Doc`, or else a plain string."""
    node = node_of(parameter.type)
    if len(node.members) == 1:  # as in `Annotated[str, "..."] | None`
        node = node.members[0]
    explicit = [getattr(note, name, None) for note in node.notes for name in ("documentation", "description")]
    texts = [each for each in (*node.notes, *explicit) if isinstance(each, str)]
    return texts[-1] if texts else ""


def _resolved(schemas: Schemas, root: Json) -> Json:
    root, definitions = schemas.resolve(root, _DEFINITIONS)
    return {**root, "$defs": definitions}


def _inlined(root: Json) -> Json:
    """Replace references with their definitions, because several clients drop ``$defs``. Recursive types remain."""
    root = dict(root)
    definitions: Json = root.pop("$defs")
    recursive = _recursive_names(definitions)
    replacements = {_DEFINITIONS + name: each for name, each in definitions.items() if name not in recursive}

    def inline(schema: Json) -> Json:
        own = _map_parts(schema, inline)
        own.pop("discriminator", None)  # OpenAPI's keyword, which only works with references
        if own.get("$ref") not in replacements:
            return own
        definition = replacements[own.pop("$ref")]
        return inline(definition) | own

    if recursive:
        root["$defs"] = {name: definitions[name] for name in recursive}
    return inline(root)


def _recursive_names(definitions: Json) -> list[str]:
    """Return the definitions that refer to themselves, directly or through others."""
    reachable: dict[str, set[str]] = {}
    for name, schema in definitions.items():
        text = json.dumps(schema)
        reachable[name] = {other for other in definitions if f'"{_DEFINITIONS}{other}"' in text}
    for step, further in reachable.items():  # Warshall's transitive closure
        for names in reachable.values():
            if step in names:
                names.update(further)
    return [name for name in definitions if name in reachable[name]]


def _portable(schema: Json) -> Json:
    """Reduce a schema to its structure, because clients validate a result after the method has already run.

    Constraints describe the input, so a default, a masked secret or a naive datetime can violate them. No field is
    required, because a client keeps the schema while a deployment adds or removes fields.
    """
    kept = {keyword: value for keyword, value in schema.items() if keyword in _PORTABLE_KEYWORDS}
    if kept.get("additionalProperties") is False:
        del kept["additionalProperties"]
    if "oneOf" in kept:
        kept["anyOf"] = kept.pop("oneOf")
    return _map_parts(kept, _portable)


def _map_parts(schema: Json, convert: Callable[[Json], Json]) -> Json:
    """Return a copy of a schema in which each direct subschema is converted."""

    def converted(part: object) -> object:
        if isinstance(part, list):
            return [converted(each) for each in part]
        return convert(part) if isinstance(part, dict) else part

    copy = dict(schema)
    for keyword, value in schema.items():
        if keyword in _NAMED_PARTS:
            copy[keyword] = {name: converted(part) for name, part in value.items()}
        elif keyword in _PARTS or keyword in _CONSTRAINING_PARTS:
            copy[keyword] = converted(value)
    return copy
