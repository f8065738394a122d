"""Copies the decoded data of a model by following its pydantic core schema, and renames fields to their aliases.

A core schema is the nested dict with which pydantic describes a type. Unlike the nodes of `rpcfw._core.tree`, it has
the effective defaults, aliases and configuration of every nested class.
"""

import functools

from rpcfw._core.codec.common.core_schemas import (
    Schema,
    definitions_in,
    field_schemas,
    first_path,
    member_schemas,
    nested_schemas,
)
from rpcfw._core.codec.common.marks import PREFIX, is_marked
from rpcfw._core.tree.unions import named_member

RECORDS = ("model-fields", "typed-dict", "dataclass-args")
ANY: Schema = {"type": "any"}
_SEQUENCES = ("list", "set", "frozenset", "tuple", "generator")


class SchemaWalker:
    """The base of the conversions that follow a core schema. A subclass converts the fields of each class."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._definitions = definitions_in(schema)
        self._resolved: dict[int, tuple[Schema, Schema]] = {}

    def convert(self, data: object) -> object:
        """Return a converted copy of decoded data."""
        return self._walk(self._schema, data)

    def _record(self, fields: dict[str, Schema], value: dict[object, object], owner: Schema) -> object:
        """Convert the data of a class. `owner` is the schema of the class itself."""
        raise NotImplementedError

    def _other(self, value: object) -> object:
        """Convert a list or a dict whose structure the schema does not describe."""
        return value

    def _walk(self, schema: Schema, value: object) -> object:
        if not isinstance(value, dict | list):
            return value
        schema, owner = self.resolve(schema)
        if "choices" in schema:
            if named_member(value):  # the member is decoded on its own
                return value
            schema, owner = self._choose(schema, value)
        if isinstance(value, list):
            if items := item_schemas(schema):
                return [
                    self._walk(items[min(place, len(items) - 1)], part) for place, part in enumerate(value)
                ]
        elif schema["type"] in RECORDS:
            return self._record(field_schemas(schema), value, owner)
        # A key that is marked as unset means that the sender has a model where the receiver declares a dict.
        elif schema["type"] == "dict" and not any(map(is_marked, value)):
            inner = schema.get("values_schema", ANY)
            return {key: self._walk(inner, part) for key, part in value.items()}
        return self._other(value)

    def resolve(self, schema: Schema) -> tuple[Schema, Schema]:
        """Return a schema without its wrappers, and the schema of the class that it belongs to."""
        if id(schema) not in self._resolved:
            self._resolved[id(schema)] = self._unwrap(schema)
        return self._resolved[id(schema)]

    def _unwrap(self, schema: Schema) -> tuple[Schema, Schema]:
        owner = ANY
        while True:
            kind = schema["type"]
            if kind in ("model", "dataclass", "typed-dict"):
                owner = schema
            if kind == "definition-ref":
                schema = self._definitions[schema["schema_ref"]]
            elif kind == "chain":
                schema = schema["steps"][0]
            elif kind == "json-or-python":  # the Python schema of a Sequence starts with an instance check
                schema = schema["json_schema"]
            # The inner schema of `Json[...]` describes the content of a string, not the decoded data.
            elif kind != "json" and (inner := schema.get("schema") or schema.get("lax_schema")):
                schema = inner
            else:
                return schema, owner

    def _choose(self, union: Schema, value: dict[object, object] | list[object]) -> tuple[Schema, Schema]:
        """Return the union member that a value belongs to. Classes are distinguished by their Literal fields."""
        candidates = []
        for member in member_schemas(union):
            schema, owner = self.resolve(member)
            if "choices" in schema:
                schema, owner = self._choose(schema, value)
            if isinstance(value, list):
                if item_schemas(schema):
                    return schema, owner
            elif schema["type"] == "dict":
                candidates.append((schema, owner))
            elif schema["type"] in RECORDS and _is_candidate(schema, value):
                if _has_required_fields(schema, value):
                    return schema, owner
                candidates.append((schema, owner))  # in an untagged union, a later member may fit better
        return candidates[0] if candidates else (ANY, ANY)


def item_schemas(schema: Schema) -> list[Schema]:
    """Return the schema of each position of a sequence. The last one also applies to all further items."""
    if schema["type"] == "named-tuple":
        return [field["schema"] for field in schema["fields"]]
    items = schema.get("items_schema", ANY) if schema["type"] in _SEQUENCES else []
    return items if isinstance(items, list) else [items]


def literal_values(field: Schema) -> list[object]:
    """Return the allowed values of a `Literal` field, or an empty list if the field has another type."""
    while field["type"] != "literal":
        if field["type"] == "nullable" or "schema" not in field:
            return []
        field = field["schema"]
    return [getattr(tag, "value", tag) for tag in field["expected"]]


def _has_required_fields(schema: Schema, value: dict[object, object]) -> bool:
    return all(
        name in value or field["schema"]["type"] == "default" or not field.get("required", True)
        for name, field in field_schemas(schema).items()
    )


def _is_candidate(schema: Schema, value: dict[object, object]) -> bool:
    """Return whether each Literal field of a class is absent from a value, or has an allowed value.

    A dataclass must also have its required fields. `_choose` therefore never falls back to an incomplete dataclass,
    although it may fall back to an incomplete model or TypedDict.
    """
    if schema["type"] == "dataclass-args" and not _has_required_fields(schema, value):
        return False
    for name, field in field_schemas(schema).items():
        tags = literal_values(field)
        # Try the plain name, then the name of an unset field. The default `tags[0]` lets an absent field pass.
        if tags and value.get(name, value.get(PREFIX + name, tags[0])) not in tags:
            return False
    return True


def needs_aliases(schema: Schema) -> bool:
    """Return whether a model's input must use aliases, because pydantic ignores `by_name` in a custom `__init__`."""
    parts = list(nested_schemas(schema))
    return any("validation_alias" in part for part in parts) and any(
        part.get("custom_init") for part in parts
    )


class Aliases(SchemaWalker):
    """Renames the keys of decoded data from field names to the aliases that pydantic expects."""

    def _record(self, fields: dict[str, Schema], value: dict[object, object], owner: Schema) -> object:
        uses_aliases = owner.get("config", {}).get("validate_by_alias", True)
        given: object = {key: part for key, part in value.items() if key not in fields}
        for name, field in fields.items():
            if name not in value:
                continue
            # pydantic passes the data to a custom `__init__` as keyword arguments, so a named parameter needs its own
            # name.
            is_parameter = owner.get("custom_init") and name in _parameters_of(owner["cls"].__init__)
            alias = field.get("validation_alias") if uses_aliases and not is_parameter else None
            given = _put(given, first_path(alias or name), self._walk(field["schema"], value[name]))
        return given


@functools.lru_cache(maxsize=4096)
def _parameters_of(initializer: object) -> frozenset[str]:
    """Return the named parameters of a model's own `__init__` method."""
    code = getattr(initializer, "__code__", None)
    return frozenset(code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount] if code else ())


def _put(container: object, path: list[str | int], value: object) -> object:
    """Store a value in a container at the location given by an `AliasPath`, and return the container."""
    if not path:
        return value
    step, *rest = path
    if isinstance(step, int):
        items = container if isinstance(container, list) else []
        # Extend the list until the index, which may be negative, exists.
        items += [None] * (max(step + 1, -step) - len(items))
        items[step] = _put(items[step], rest, value)
        return items
    entries = container if isinstance(container, dict) else {}
    entries[step] = _put(entries.get(step), rest, value)
    return entries
