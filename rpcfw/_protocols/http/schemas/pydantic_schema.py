"""Asks pydantic for the JSON Schema of its models and types. Importing this module imports pydantic."""

import enum
from collections.abc import Callable
from typing import Any

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, JsonSchemaValue

from rpcfw._core.custom_types import custom_of
from rpcfw._core.interface.describer import fields_with_loose_defaults
from rpcfw._core.tree import Anything, Model, Node, node_of
from rpcfw._core.tree.unions import is_untagged
from rpcfw._protocols.http.parts.exclusion import Exclusion

_CUSTOM = "x-rpcfw-custom"
"""The key of a placeholder for a class that rpcfw describes. Its value is an index into a list of these classes."""


def pydantic_schema(
    node: Node,
    mode: JsonSchemaMode,
    prefix: str,
    describe: Callable[[type], dict[str, Any]],
    guesses: bool,
) -> dict[str, Any]:
    """Return the schema of a type. All models are in ``$defs``, and references to them start with `prefix`.

    `describe` returns the schema of a registered class or an array. If `guesses` is true, a serializer without a return
    annotation is assumed to keep the type of its value. Otherwise, the schema allows any result.
    """
    classes: list[type] = []

    class Generator(_Generator):
        def is_instance_schema(self, schema: Any) -> JsonSchemaValue:
            if not custom_of(schema["cls"]):
                return {}
            # Described later, because pydantic rejects references that it did not create.
            classes.append(schema["cls"])
            return {_CUSTOM: len(classes) - 1}

        def tagged_union_schema(self, schema: Any) -> JsonSchemaValue:
            described = super().tagged_union_schema(schema)
            # pydantic also calls this for an untagged union, whose member a function selects, so that there is no
            # "discriminator". A value can match several of its members, and `oneOf` would reject that value.
            if "discriminator" not in described and node.holds(is_untagged):
                described["anyOf"] = described.pop("oneOf")
            return described

        def ser_schema(self, schema: Any) -> JsonSchemaValue | None:
            described = super().ser_schema(schema)
            module = getattr(schema.get("function"), "__module__", None)
            is_custom = "function" in schema and not (module or "").startswith("pydantic.")
            return {} if described is None and is_custom and not guesses else described

    def replace_placeholders(part: Any) -> Any:
        """Return a part of the schema with its placeholders replaced."""
        if isinstance(part, list):
            return [*map(replace_placeholders, part)]
        if not isinstance(part, dict):
            return part
        own = {key: replace_placeholders(value) for key, value in part.items() if key != _CUSTOM}
        return {**describe(classes[part[_CUSTOM]]), **own} if _CUSTOM in part else own

    # Unlike `json_schema`, this also puts the outermost model into `$defs`. 0 is an arbitrary key for the only input.
    schemas, definitions = TypeAdapter.json_schemas(
        [(0, mode, TypeAdapter(node.declared))], ref_template=prefix + "{model}", schema_generator=Generator
    )
    return dict(replace_placeholders({**schemas[0, mode], **definitions}))


def definitions_with_omissions(node: Node, exclusion: Exclusion) -> dict[str, JsonSchemaValue]:
    """Return the classes in a result by name, to find omitted fields that their ordinary schemas do not reveal.

    Such a field is not required here. It may be unset, or a serializer may hide that its value is None.
    """

    class Generator(_Generator):
        def field_is_required(self, field: Any, total: bool) -> bool:
            schema = field["schema"]
            if exclusion.unset and field["type"] == "model-field" and schema["type"] == "default":
                return False
            return not (exclusion.none and _is_nullable(schema))

        def model_schema(self, schema: Any) -> JsonSchemaValue:
            described = super().model_schema(schema)
            model = node_of(schema["cls"])
            # The columns that a SQLModel row has loaded from its database are all unset.
            if exclusion.unset and isinstance(model, Model) and model.is_table:
                described.pop("required", None)
            return described

    _, definitions = TypeAdapter.json_schemas(
        [(0, "serialization", TypeAdapter(node.declared))], schema_generator=Generator
    )
    return dict(definitions.get("$defs", {}))


def _is_nullable(schema: dict[str, Any]) -> bool:
    """Return whether a core schema, or one that it wraps, accepts None."""
    if schema["type"] in ("nullable", "none", "any"):
        return True
    return "schema" in schema and _is_nullable(schema["schema"])


def _columns_unset_in_new_row(table: Model, mode: JsonSchemaMode) -> set[str]:
    """Return the JSON names of a SQLModel table's columns that default to None, although their types exclude it.

    An example is `id: int = Field(default=None, primary_key=True)`, which is None until the row is saved.
    """
    names = set[str]()
    for field in table.fields:
        accepts_none = field.node.is_nullable or any(
            isinstance(each, Anything) for each in field.node.members
        )
        if field.default is None and not accepts_none:
            info = table.cls.model_fields[field.name]
            alias = info.validation_alias if mode == "validation" else info.serialization_alias
            names.add(alias if isinstance(alias, str) else field.name)
    return names


def _allow_loose_defaults(model: Model, properties: dict[str, JsonSchemaValue]) -> None:
    """Let the schema of a result accept the defaults that do not match their types. MCP clients enforce it."""
    for field in fields_with_loose_defaults(model):
        name = model.cls.model_fields[field].serialization_alias or field
        if "default" in properties.get(name, {}):
            default = properties[name]["default"]
            alternative = {"type": "null"} if default is None else {"const": default}
            properties[name] = _with_alternative(properties[name], alternative)


def _with_alternative(described: JsonSchemaValue, alternative: JsonSchemaValue) -> JsonSchemaValue:
    """Return the schema of a field that also accepts other values, in the form that pydantic uses for ``X | None``."""
    notes = {key: entry for key, entry in described.items() if key in ("title", "description", "default")}
    value = {key: entry for key, entry in described.items() if key not in notes}
    return {"anyOf": [value, alternative], **notes}


class _Generator(GenerateJsonSchema):
    """Adjusts pydantic's schemas to the values that a server accepts and sends."""

    # Do not warn if pydantic omits a union member, a default or a discriminator that it cannot describe.
    ignored_warning_kinds = {"skipped-choice", "non-serializable-default", "skipped-discriminator"}  # noqa: RUF012  # as in the base class

    def field_is_required(self, field: Any, total: bool) -> bool:
        """Return whether a field is always present. In a response, that includes the fields with defaults."""
        if self.mode == "serialization" and field["type"] != "typed-dict-field":
            return field.get("serialization_exclude_if") is None
        return super().field_is_required(field, total)

    def model_schema(self, schema: Any) -> JsonSchemaValue:
        described = super().model_schema(schema)
        model = node_of(schema["cls"])
        if isinstance(model, Model) and model.is_table:
            properties = described.get("properties", {})
            for name in _columns_unset_in_new_row(model, self.mode) & properties.keys():
                properties[name] = _with_alternative(properties[name], {"type": "null"})
        if isinstance(model, Model) and self.mode == "serialization":
            _allow_loose_defaults(model, described.get("properties", {}))
        return described

    def int_schema(self, schema: Any) -> JsonSchemaValue:
        return {**super().int_schema(schema), "format": "int64"}

    def enum_schema(self, schema: Any) -> JsonSchemaValue:
        described = super().enum_schema(schema)
        if issubclass(schema["cls"], enum.Flag):  # members can be combined
            del described["enum"]
        return described

    def dict_schema(self, schema: Any) -> JsonSchemaValue:
        described = super().dict_schema(schema)
        if names := described.get("propertyNames"):
            keys = self.resolve_ref_schema(names)
            if any(type(value) is not str for value in keys.get("enum", ())):  # a key is always text
                described["propertyNames"] = {"enum": [*map(str, keys["enum"])]}
            elif keys.get("type", "string") != "string":
                del described["propertyNames"]
        return described

    def set_schema(self, schema: Any) -> JsonSchemaValue:
        described = super().set_schema(schema)
        if self.mode == "validation":  # duplicates are accepted
            del described["uniqueItems"]
        return described

    frozenset_schema = set_schema

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        """Allow any value for a type that pydantic cannot describe, instead of failing the whole document."""
        return {}
