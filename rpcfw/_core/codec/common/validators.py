"""Builds pydantic validators from modified schemas."""

from typing import TYPE_CHECKING, Any

from rpcfw._core.codec.common.core_schemas import Schema, SchemaCopier

if TYPE_CHECKING:
    from pydantic_core import CoreConfig, SchemaValidator

_MAX_INLINE_SCHEMAS = 200
"""The number of nested schemas above which a class is built only once. A reference to it costs a little time."""


def build_validator(schema: Any, config: CoreConfig | None) -> SchemaValidator:
    """Build a validator from all of a schema. By default, pydantic reuses the original validator of each class."""
    from pydantic_core import SchemaValidator

    schema = _LargeClasses().moved_to_definitions(schema)
    return SchemaValidator(schema, config, _use_prebuilt=False)


class _LargeClasses(SchemaCopier):
    """Replaces large shared classes with references, because pydantic builds other schemas once for each path.

    `total` counts the schemas that pydantic would build.
    """

    def __init__(self) -> None:
        super().__init__()
        self._definitions: list[Schema] = []

    def moved_to_definitions(self, schema: Schema) -> Schema:
        """Return an equivalent schema in which the large shared classes are definitions."""
        copy = self.copy(schema, {})
        if not self._definitions:
            return schema
        return {"type": "definitions", "schema": copy, "definitions": self._definitions}

    def _adjusted(self, copy: Schema, config: Schema, share: int) -> Schema:
        self.total += 1
        return copy

    def _reused(self, copy: Schema, share: int) -> int:
        # Only a shared class multiplies. A needless reference would count twice toward the limit on recursion.
        if share <= _MAX_INLINE_SCHEMAS:
            return share
        name = f"rpcfw:{id(copy)}"
        self._definitions.append(copy | {"ref": name})
        # The class may be a definition already, and other schemas refer to it by that name.
        outer = {"ref": copy["ref"]} if "ref" in copy else {}
        copy.clear()
        copy.update(type="definition-ref", schema_ref=name, **outer)
        return 1
