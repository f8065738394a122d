"""Access to pydantic's adapters and core schemas. pydantic is imported only when a type needs it.

A core schema is the nested dict from which pydantic builds a validator and a serializer. A `Node` is a parsed type
annotation; see `rpcfw._core.tree`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any

from rpcfw._core.tree import Node, node_of, per_node
from rpcfw._core.tree.traits import serializers_of

if TYPE_CHECKING:
    from pydantic import TypeAdapter

Schema = dict[str, Any]
"""A pydantic core schema."""

# "strict_schema" describes the same value as the "lax_schema" next to it, which is searched.
_UNSEARCHED_KEYS = ("config", "metadata", "serialization", "default", "strict_schema")
"""The keys of a core schema that `nested_schemas` does not search."""


@per_node
def adapter_of(node: Node) -> TypeAdapter[Any]:
    """Return pydantic's `TypeAdapter` for a type. Raises TypeError if pydantic does not support the type."""
    from pydantic import PydanticUserError, TypeAdapter

    try:
        adapter = TypeAdapter(node.declared)
        adapter.rebuild()  # a model with `defer_build` defers its adapters too
    except (PydanticUserError, NameError) as error:
        raise TypeError(
            f"pydantic failed to build a validator for {node.declared}: {str(error).splitlines()[0]}; replace the "
            "unsupported type with a dataclass or a pydantic model"
        ) from error
    return adapter


@per_node
def schema_of(node: Node) -> Schema:
    """Return the core schema of a type. Raises TypeError if pydantic does not support the type."""
    schema: Any = adapter_of(node).core_schema
    return dict(schema)


@per_node
def is_known_to_pydantic(node: Node) -> bool:
    """Return whether pydantic has a schema for a type.

    If so, a model's field of that type uses pydantic's JSON format instead of rpcfw's.
    """
    try:
        adapter_of(node)
    except TypeError:
        return False
    return True


def serializing_type(node: Node, *, is_json: bool) -> Node:
    """Return the node's type annotated with only its serializers, so that a `TypeAdapter` can run them."""
    inner = node.inner if is_known_to_pydantic(node.bare) else Any
    # pydantic skips a serializer with `when_used="json"` in Python mode, but rpcfw may use that mode to prepare JSON.
    # `serializers_of` has already selected the serializers for the format, so remove their restriction to JSON mode.
    always = {"json": "always", "json-unless-none": "unless-none"}
    notes = [
        dataclasses.replace(note, when_used=always.get(note.when_used, note.when_used))
        for note in serializers_of(node, is_json=is_json)
    ]
    return node_of(Annotated[(inner, *notes)])


def nested_schemas(schema: object) -> Iterator[Schema]:
    """Yield a core schema and every schema nested in it."""
    pending = [schema]
    while pending:
        part = pending.pop()
        if isinstance(part, list | tuple):
            pending += reversed(part)
        elif isinstance(part, dict) and isinstance(part.get("type"), str):
            yield part
            pending += [inner for key, inner in reversed(part.items()) if key not in _UNSEARCHED_KEYS]
        elif isinstance(part, dict):  # it maps names of fields to schemas
            pending += reversed(part.values())


def definitions_in(schema: Schema) -> dict[str, Schema]:
    """Return the parts of a core schema that other parts can refer to, by name."""
    return {part["ref"]: part for part in nested_schemas(schema) if "ref" in part}


def member_schemas(union: Schema) -> list[Schema]:
    """Return the members of a union in a core schema, without their tags or labels."""
    choices = union["choices"].values() if isinstance(union["choices"], Mapping) else union["choices"]
    return [each[0] if isinstance(each, tuple) else each for each in choices]


def field_schemas(record: Schema) -> dict[str, Schema]:
    """Return the fields in the core schema of a model, a TypedDict, a dataclass or a NamedTuple, by name."""
    fields = record["arguments_schema" if record["type"] == "arguments" else "fields"]
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def first_path(alias: Any) -> list[str | int]:
    """Return the steps of the first path in a validation alias of a core schema."""
    if isinstance(alias, str):
        return [alias]
    return list(alias[0] if isinstance(alias[0], list) else alias)


def is_strict(schema: Schema) -> bool:
    """Return whether any part of a core schema uses strict mode."""
    return any(part.get("strict") or part.get("config", {}).get("strict") for part in nested_schemas(schema))
