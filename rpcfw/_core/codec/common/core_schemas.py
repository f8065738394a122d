"""Access to pydantic's adapters and core schemas. pydantic is imported only when a type needs it.

A core schema is the nested dict from which pydantic builds a validator and a serializer. A `Node` is a parsed type
annotation; see `rpcfw._core.tree`.
"""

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
_NOT_SCHEMAS = ("config", "metadata", "serialization", "default", "expected", "members")
"""The keys of a core schema whose values a copy keeps as they are."""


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
    notes = map(for_all_formats, serializers_of(node, is_json=is_json))
    return node_of(Annotated[(inner, *notes)])


def for_all_formats(note: Any) -> object:
    """Return an item of `Annotated` metadata. If it is a serializer, it loses its restriction to JSON."""
    always = {"json": "always", "json-unless-none": "unless-none"}.get(getattr(note, "when_used", ""))
    return dataclasses.replace(note, when_used=always) if always else note


def nested_schemas(schema: object) -> Iterator[Schema]:
    """Yield a core schema and every schema nested in it. A schema that is used in several places is yielded once."""
    seen: set[int] = set()
    pending = [schema]
    while pending:
        part = pending.pop()
        if isinstance(part, list | tuple):
            pending += reversed(part)
        elif not isinstance(part, dict) or id(part) in seen:
            continue
        elif isinstance(part.get("type"), str):
            seen.add(id(part))
            yield part
            pending += [inner for key, inner in reversed(part.items()) if key not in _UNSEARCHED_KEYS]
        else:  # it maps names of fields to schemas
            pending += reversed(part.values())


class SchemaCopier:
    """Copies a core schema. A subclass changes each copy in `_adjusted`.

    pydantic puts the same schema in each field that uses a class, so the number of paths to a class can be exponential.
    Each class is therefore copied once, and that copy is shared in the same way.

    Attributes:
        total: A sum that `_adjusted` may add to. It includes the share of a class once for each path to the class.
    """

    def __init__(self) -> None:
        self.total = 0
        self._classes: dict[int, tuple[Schema, int]] = {}

    def copy(self, part: object, config: Schema) -> Any:
        """Return the copy of a schema, or of a collection of schemas. `config` is that of the enclosing class."""
        if type(part) is list or type(part) is tuple:
            return type(part)(self.copy(each, config) for each in part)
        if not isinstance(part, dict):
            return part
        if not isinstance(part.get("type"), str):  # it maps names or tags to schemas
            return {key: self.copy(each, config) for key, each in part.items()}
        if id(part) in self._classes:
            copy, share = self._classes[id(part)]
            share = self._reused(copy, share)
            self._classes[id(part)] = copy, share
            self.total += share
            return copy
        if self._keeps(part):
            return part
        before = self.total
        config = part.get("config", config)
        copy = dict(part)
        for key, inner in part.items():
            if key not in _NOT_SCHEMAS:
                copy[key] = self.copy(inner, config)
        copy = self._adjusted(copy, config, self.total - before)
        if "config" in part:  # a class; the copy of any other schema depends on the enclosing one
            self._classes[id(part)] = copy, self.total - before
        return copy

    def _keeps(self, schema: Schema) -> bool:
        """Return whether to use a schema as it is, instead of a copy."""
        return False

    def _reused(self, copy: Schema, share: int) -> int:
        """Return what a further path to the copy of a class adds to `total`. This may change the copy in place."""
        return share

    def _adjusted(self, copy: Schema, config: Schema, share: int) -> Schema:
        """Change the copy of one schema, whose parts have already been copied and have added `share` to `total`."""
        raise NotImplementedError


def definitions_in(schema: Schema) -> dict[str, Schema]:
    """Return the parts of a core schema that other parts can refer to, by name."""
    return {part["ref"]: part for part in nested_schemas(schema) if "ref" in part}


def may_be_recursive(schema: object) -> bool:
    """Return whether a core schema refers to a definition."""
    return any(part["type"] == "definition-ref" for part in nested_schemas(schema))


def member_schemas(union: Schema) -> list[Schema]:
    """Return the members of a union in a core schema, without their tags or labels."""
    choices = union["choices"].values() if isinstance(union["choices"], Mapping) else union["choices"]
    return [each[0] if isinstance(each, tuple) else each for each in choices]


def field_schemas(record: Schema) -> dict[str, Schema]:
    """Return the fields in the core schema of a model, a TypedDict, a dataclass or a NamedTuple, by name."""
    fields = record["fields"]
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def first_path(alias: Any) -> list[str | int]:
    """Return the steps of the first path in a validation alias of a core schema."""
    if isinstance(alias, str):
        return [alias]
    return list(alias[0] if isinstance(alias[0], list) else alias)


def is_strict(schema: Schema) -> bool:
    """Return whether any part of a core schema uses strict mode."""
    return any(part.get("strict") or part.get("config", {}).get("strict") for part in nested_schemas(schema))
