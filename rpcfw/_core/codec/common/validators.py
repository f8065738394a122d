"""Builds pydantic validators that behave in the same way with every supported version of pydantic."""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rpcfw._core.codec.common.core_schemas import Schema, SchemaCopier, nested_schemas
from rpcfw._core.hints.pydantic_versions import is_pydantic_before

if TYPE_CHECKING:
    from pydantic_core import CoreConfig, SchemaValidator

_MAX_INLINE_SCHEMAS = 200
"""The number of nested schemas above which a class is built only once. A reference to it costs a little time."""
_FLAG_LOCK = threading.RLock()
"""Keeps one thread from restoring a flag that `build_validator` still needs in another."""


def build_validator(schema: Any, config: CoreConfig | None) -> SchemaValidator:
    """Build a validator from all of a schema. By default, pydantic reuses the original validator of each class."""
    from pydantic_core import SchemaValidator

    schema = _LargeClasses().moved_to_definitions(schema)
    if not is_pydantic_before(2, 13):
        return SchemaValidator(schema, config, _use_prebuilt=False)
    # pydantic 2.12 lacks that argument, but only reuses a validator if the class's flag is exactly True. Its Python
    # code accepts any true value, so other threads can use the class while the flag is 1.
    classes = [part["cls"] for part in nested_schemas(schema) if part["type"] in ("model", "dataclass")]
    with _FLAG_LOCK, contextlib.ExitStack() as restoring:
        for cls in classes:
            if vars(cls).get("__pydantic_complete__") is True:
                restoring.callback(type.__setattr__, cls, "__pydantic_complete__", True)
                type.__setattr__(cls, "__pydantic_complete__", 1)
        return SchemaValidator(schema, config)


def keeping_names(validate: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `validate_python` method whose `by_name` and `by_alias` also apply inside wrap validators.

    Before 2.14, pydantic drops these arguments there, so a field with an alias would silently get its default.
    """
    from pydantic_core import SchemaValidator

    built = getattr(inspect.unwrap(validate), "__self__", None)  # a plugin wraps the method
    if not is_pydantic_before(2, 14) or not isinstance(built, SchemaValidator):
        return validate
    arguments: Any = built.__reduce__()[1]
    schema, config = arguments[:2]
    parts = list(nested_schemas(schema))
    has_aliases = any("validation_alias" in part for part in parts)
    if not has_aliases or not any(part["type"] == "function-wrap" for part in parts):
        return validate

    @functools.cache
    def by_name(by_alias: bool | None) -> SchemaValidator:
        settings: CoreConfig = {"validate_by_name": True}
        if by_alias is not None:
            settings["validate_by_alias"] = by_alias
        return build_validator(_Configured(settings).copy(schema, {}), config)

    def validate_with_names(value: object, **options: Any) -> object:
        if not options.get("by_name"):
            return validate(value, **options)
        return by_name(options.get("by_alias")).validate_python(value, **options)

    return validate_with_names


class _Configured(SchemaCopier):
    """Adds some settings to the config of each class."""

    def __init__(self, settings: CoreConfig) -> None:
        super().__init__()
        self._settings = settings

    def _adjusted(self, copy: Schema, config: Schema, share: int) -> Schema:
        if "config" in copy:
            copy["config"] = config | self._settings
        return copy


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
