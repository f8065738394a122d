"""The input and output schemas of a tool. They are those of OpenAPI, in a form that all MCP clients can use."""

from collections.abc import Callable, Sequence
from typing import Final

from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter
from rpcfw._core.tree import node_of
from rpcfw._protocols.http.schemas.json_schema import Json, Schemas, object_of
from rpcfw._protocols.mcp.docstrings import parameter_descriptions

_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_DEFINITIONS: Final = "#/$defs/"
# The values of these three groups of keywords contain subschemas.
_MAPPING_KEYWORDS: Final = ("$defs", "properties", "patternProperties")
_STRUCTURE_KEYWORDS: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
_CONSTRAINT_KEYWORDS: Final = ("propertyNames", "contentSchema", "contains", "not", "if", "then", "else")
_PLAIN_KEYWORDS: Final = ("$ref", "type", "const", "enum", "title", "description", "contentEncoding")
_PORTABLE_KEYWORDS: Final = (*_PLAIN_KEYWORDS, *_STRUCTURE_KEYWORDS, "$defs", "properties")
_MAX_EXTRA_COPIES: Final = 500
"""The number of repeated definitions above which a schema keeps its references."""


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
    """Return the schema of a method's result, and whether the result is wrapped in ``{"result": ...}``.

    Any result other than an object is wrapped, because MCP versions before 2026-07-28 require an object.
    """
    # Clients validate results against this schema, so a wrong guess of a serializer's type would fail a valid call.
    schemas = Schemas(guesses_serializers=False)
    result = schemas.of(spec.result, "serialization")
    if spec.kind.streams_out:
        result = {"type": "array", "items": result}
    whole = _resolved(schemas, result)
    if "$ref" in whole:  # clients look for "type" at the root, even if the class is recursive
        name = whole.pop("$ref").removeprefix(_DEFINITIONS)
        whole = whole["$defs"][name] | whole
    is_wrapped = whole.get("type") != "object"
    if is_wrapped:
        whole = _resolved(schemas, object_of({"result": result}))
    return _inlined(_portable(whole)), is_wrapped


def _annotated_description(parameter: Parameter) -> str:
    """Return the last description in `Annotated`: that of a `Field`, a `Meta` or a `Doc`, or else a plain string."""
    node = node_of(parameter.type)
    if len(node.members) == 1:  # as in `Annotated[str, "..."] | None`
        node = node.members[0]
    for note in reversed(node.notes):
        for attribute in ("description", "documentation"):  # `Doc` has the latter
            text = getattr(note, attribute, None)
            if isinstance(text, str):
                return text
    for note in reversed(node.notes):
        if isinstance(note, str):
            return note
    return ""


def _resolved(schemas: Schemas, root: Json) -> Json:
    root, definitions = schemas.resolve(root, _DEFINITIONS)
    return {**root, "$defs": definitions}


def _inlined(root: Json) -> Json:
    """Replace references with their definitions, because several clients drop ``$defs``.

    Recursive types remain. So do all types if shared ones would be copied too often, which can be exponential.
    """
    root = dict(root)
    definitions: Json = root.pop("$defs")
    references = {name: _referenced_names(schema) for name, schema in definitions.items()}
    kept = _recursive_names(references)
    used = [*_referenced_names(root)]
    for name in kept:
        used += references.pop(name)  # a definition that remains is not copied, but what it refers to is
    if _has_too_many_copies(used, references):
        kept = list(definitions)
    replacements = {_DEFINITIONS + name: definitions[name] for name in definitions.keys() - kept}

    def inline(schema: Json) -> Json:
        own = _map_subschemas(schema, inline)
        own.pop("discriminator", None)  # OpenAPI's keyword, which only works with references
        if own.get("$ref") not in replacements:
            return own
        definition = replacements[own.pop("$ref")]
        return inline(definition) | own

    if kept:
        root["$defs"] = {name: definitions[name] for name in kept}
    return inline(root)


def _has_too_many_copies(used: list[str], references: dict[str, list[str]]) -> bool:
    """Return whether replacing the names in `used` exceeds the limit. Only the keys of `references` are replaced."""
    pending = list(used)
    copies = 0
    while pending and copies <= len(references) + _MAX_EXTRA_COPIES:
        name = pending.pop()
        if name in references:
            copies += 1
            pending += references[name]
    return copies > len(references) + _MAX_EXTRA_COPIES


def _recursive_names(references: dict[str, list[str]]) -> list[str]:
    """Return the definitions that refer to themselves, directly or through others."""
    reachable = {name: set(names) for name, names in references.items()}
    for step, further in reachable.items():  # Warshall's transitive closure
        for names in reachable.values():
            if step in names:
                names.update(further)
    return [name for name in references if name in reachable[name]]


def _referenced_names(root: Json) -> list[str]:
    """Return the names of the definitions that a schema or its subschemas refer to, once for each reference."""
    names: list[str] = []

    def collect(schema: Json) -> Json:
        if "$ref" in schema:
            names.append(schema["$ref"].removeprefix(_DEFINITIONS))
        return _map_subschemas(schema, collect)

    collect(root)
    return names


def _portable(schema: Json) -> Json:
    """Reduce an output schema to its structure, so that clients do not reject valid results.

    Clients validate each result, and a mismatch would fail a call that has already taken effect. Constraints describe
    the input, so a default, a masked secret or a naive datetime can violate them. No field is required, because a
    client keeps the schema while a deployment adds or removes fields.
    """
    kept = {keyword: value for keyword, value in schema.items() if keyword in _PORTABLE_KEYWORDS}
    if kept.get("additionalProperties") is False:
        del kept["additionalProperties"]
    # Without constraints and required fields, a value may match several members, which `oneOf` would reject.
    if "oneOf" in kept:
        kept["anyOf"] = kept.pop("oneOf")
    return _map_subschemas(kept, _portable)


def _map_subschemas(schema: Json, convert: Callable[[Json], Json]) -> Json:
    """Return a copy of a schema in which each direct subschema is converted."""

    def converted(part: object) -> object:
        if isinstance(part, list):
            return [converted(each) for each in part]
        return convert(part) if isinstance(part, dict) else part

    copy = dict(schema)
    for keyword, value in schema.items():
        if keyword in _MAPPING_KEYWORDS:
            copy[keyword] = {name: converted(part) for name, part in value.items()}
        elif keyword in _STRUCTURE_KEYWORDS or keyword in _CONSTRAINT_KEYWORDS:
            copy[keyword] = converted(value)
    return copy
