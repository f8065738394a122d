"""The hooks that create pydantic models, registered classes and arrays from the built-in data of each format."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
from collections.abc import Callable
from typing import Any, get_origin

import msgspec

from rpcfw._core.codec.array_data import unpack_array
from rpcfw._core.codec.constraints import has_constraints
from rpcfw._core.codec.json_literals import exact_encoder
from rpcfw._core.codec.limits.expansion import count_message
from rpcfw._core.codec.limits.fail_fast import json_validator, python_validator
from rpcfw._core.codec.model_inputs import Aliases, UnsetFields, needs_aliases
from rpcfw._core.codec.models import custom_mode
from rpcfw._core.codec.problems import PlacedError, abridged, explain_conversion
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_unknown,
    is_encoded,
    is_foreign,
    nested_schemas,
    nested_types,
)
from rpcfw._core.codec.structure import LISTS, SCALARS, AnyInstance, bare, is_union, remembered
from rpcfw._core.codec.targets import Deferred, Dialect, converter_of, read_deferred
from rpcfw._core.codec.unions import members_of
from rpcfw._core.codec.unset import without_marks
from rpcfw._core.codec.walker import Convert, Walker, same
from rpcfw._core.custom_types import ArrayType, Conversion, MessageType, custom_of
from rpcfw._core.custom_types.message_json import read_message
from rpcfw._core.hints import MAPS, parts_of
from rpcfw._core.hints.shape import Field, sort_of
from rpcfw._core.references import is_reference

known_custom = remembered(custom_of)


def _hook(
    find_validator: Callable[[Any], Convert | None], dialect: Callable[[], Dialect]
) -> Callable[[Any, Any], Any]:
    """Return the function with which msgspec creates the types that it does not support, such as pydantic models."""

    def unpack(declared: Any, value: Any) -> Any:
        validate = find_validator(declared)
        if validate is not None:
            try:
                return validate(value)
            except ValueError as error:
                raise abridged(error) from error.__cause__
        if declared is object:
            return value
        if is_reference(declared):
            return declared.decode(value)
        if isinstance(declared, type) and issubclass(declared, Deferred):
            return read_deferred(declared, value, dialect())
        if custom := known_custom(declared):
            return read_custom(custom, value, dialect())
        raise NotImplementedError(f"{declared!r} cannot be serialized")

    return unpack


def read_custom(custom: Conversion, value: Any, dialect: Dialect) -> Any:
    """Validate built-in data and convert it to a custom type. Raises ValueError."""
    # From a validator, or in a dict that the sender passed in place of a model.
    if isinstance(value, custom.cls):
        return custom.decode(custom.encode(value)) if isinstance(custom, ArrayType) else value
    if dialect is MARKED:
        value, dialect = without_marks(value), BUILT_IN
    if isinstance(custom, ArrayType):
        return unpack_array(custom, value)
    if isinstance(custom, MessageType) and dialect.is_json:
        count_message(custom.descriptor, value, is_json=True)
        return read_message(custom, value)
    try:
        wire = _wire_converter(custom.cls, dialect)(value)
    except ValueError as error:
        summary = explain_conversion(error, value, custom.wire_type).summary
        raise ValueError(f"invalid {custom.name}: {summary.removeprefix('the value: ')}") from None
    if isinstance(custom, MessageType):
        count_message(custom.descriptor, wire, is_json=False)
    return custom.decode(wire)


@functools.lru_cache(maxsize=4096)
def _wire_converter(cls: type, dialect: Dialect) -> Convert:
    custom: Any = custom_of(cls)
    return converter_of(custom.wire_type, dialect)


@functools.lru_cache(maxsize=4096)
def is_known_to_pydantic(cls: type) -> bool:
    """Return whether pydantic has its own JSON format for a registered class, which it then uses in models."""
    try:
        adapter_of(cls)
    except TypeError:
        return False
    return True


@functools.lru_cache(maxsize=4096)
def _marked_validator_of(declared: Any) -> Convert | None:
    validate = validator_of(declared)
    return None if validate is None else UnsetFields(_core_schema(declared), validate)


@functools.lru_cache(maxsize=4096)
def validator_of(declared: Any) -> Convert | None:
    """Return a function that builds a model from a dict keyed by field name, or None if the type is not a model."""
    validator = getattr(declared, "__pydantic_validator__", None)
    if validator is None:
        return None
    schema, validate_python = _core_schema(declared), python_validator(validator)
    validate: Convert = functools.partial(validate_python, by_alias=False, by_name=True)
    if needs_aliases(schema):
        validate = _then(Aliases(schema), validate_python)
    return _prepared(declared, validate, BUILT_IN)


@functools.lru_cache(maxsize=4096)
def _json_validator_of(declared: Any, *, is_deferred: bool = False) -> Convert | None:
    validator = getattr(declared, "__pydantic_validator__", None)
    if validator is None:
        return None
    if holds_unknown(declared):  # pydantic's JSON mode rejects them
        return _prepared(declared, python_validator(validator), _DEFERRED_JSON if is_deferred else JSON)
    return _then(
        exact_encoder(_type_of(declared)) if is_deferred else msgspec.json.encode, json_validator(validator)
    )


BUILT_IN: Dialect = Dialect(_hook(validator_of, lambda: BUILT_IN))
"""The data of a msgpack or protobuf message."""
MARKED: Dialect = Dialect(_hook(_marked_validator_of, lambda: MARKED))
"""Like `BUILT_IN`, but the names of fields that are not in `model_fields_set` start with `unset.PREFIX`."""
JSON: Dialect = Dialect(_hook(_json_validator_of, lambda: _DEFERRED_JSON), is_json=True)
"""Parsed JSON. Models use their aliases and pydantic's JSON mode."""
_DEFERRED_JSON: Dialect = Dialect(
    _hook(functools.partial(_json_validator_of, is_deferred=True), lambda: _DEFERRED_JSON), is_json=True
)
"""Like `JSON`, inside a `Deferred` placeholder. There, a Decimal may have remained a float for a validator."""


def _prepared(declared: Any, validate: Convert, dialect: Dialect) -> Convert:
    """Wrap a pydantic validator so that the values that it cannot create in Python mode are converted first."""
    inner = _type_of(declared)
    return _then(_ModelInput(dialect, is_strict=is_strict(_core_schema(declared))).of(inner), validate)


def _then(first: Convert, second: Convert) -> Convert:
    return second if first is same else lambda value: second(first(value))


def _type_of(declared: Any) -> Any:
    return declared.declared if isinstance(declared, AnyInstance) else declared


def _core_schema(declared: Any) -> Any:
    return adapter_of(_type_of(declared)).core_schema


def is_strict(schema: Any) -> bool:
    """Return whether any part of a core schema uses strict mode."""
    return any(part.get("strict") or part.get("config", {}).get("strict") for part in nested_schemas(schema))


class _ModelInput(Walker):
    """Creates the custom types in a model's input, and for strict mode also dates, tuples and so on."""

    def __init__(self, dialect: Dialect, *, is_strict: bool) -> None:
        super().__init__()
        self._dialect = dialect
        self.keeps_classes = is_strict

    def of(self, declared: Any) -> Convert:
        if custom := custom_of(declared):
            is_pydantics = self._dialect.is_json and is_known_to_pydantic(custom.cls)
            return same if is_pydantics else functools.partial(self._read, custom)
        if is_encoded(declared):  # pydantic's JSON mode writes such bytes as text
            return _as_bytes if self.keeps_classes and bytes in map(bare, members_of(declared)) else same
        inner = bare(declared)
        target = get_origin(inner) or inner
        if sort_of(target) == "struct" or _is_skipped(declared):
            return self._if_valid(inner)
        if not self.keeps_classes:
            if _is_ambiguous(inner) and not self._dialect.is_json:
                return _ModelInput(self._dialect, is_strict=True).inside(inner)
            is_needed = holds_unknown(declared) or any(
                _is_ambiguous(part) or _is_skipped(part) for part in nested_types(declared)
            )
            return self.inside(declared) if is_needed else same
        if is_union(inner) or sort_of(target) in ("model", "typed dict"):
            return self.inside(declared)
        if sort_of(target) == "named tuple":
            return _then(self.inside(declared), lambda items: tuple(items) if type(items) is list else items)
        if target in (set, frozenset) and not any(map(has_constraints, parts_of(inner))):
            return self._if_valid(inner)  # the items must be hashable, so they cannot remain data
        if target is tuple or target in LISTS or target in MAPS:
            return self.inside(declared)
        return same if target in (Any, object, bool, int, float, str) else self._if_valid(inner)

    def field(self, owner: Any, field: Field) -> Convert:
        convert = self.of(field.type)
        if convert is not same and sort_of(owner) == "model" and custom_mode(owner, field.name):
            return _if_possible(convert)  # the field's serializer may have another format
        return convert

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def _if_valid(self, declared: Any) -> Convert:
        """Return a converter that passes invalid values on, so that pydantic reports the error."""
        if is_foreign(declared):
            return _if_possible(
                functools.partial(python_validator(adapter_of(declared).validator), strict=False)
            )
        convert = functools.cache(lambda: converter_of(declared, self._dialect))
        return _if_possible(lambda value: convert()(value))  # noqa: PLW0108  # built on first use

    def _read(self, custom: Conversion, value: Any) -> Any:
        try:
            return read_custom(custom, value, self._dialect)
        except ValueError as error:
            raise PlacedError(str(error)) from None


def _is_ambiguous(declared: Any) -> bool:
    """Return whether pydantic could choose the wrong member of a union, such as `int` for the text of a Decimal."""
    members = [*map(bare, members_of(declared))] if is_union(declared) else []
    scalars = [each for each in members if each in SCALARS or isinstance(each, enum.EnumType)]
    return len(scalars) > 1 and not {*scalars} <= {bool, int, float, str, bytes}


def _is_skipped(declared: Any) -> bool:
    """Return whether pydantic ignores data of a type: it has `SkipValidation`, or a field with ``init=False``."""
    if any(type(note).__name__ == "SkipValidation" for note in getattr(declared, "__metadata__", ())):
        return True
    return sort_of(declared) == "dataclass" and not all(field.init for field in dataclasses.fields(declared))


def _as_bytes(value: Any) -> Any:
    return value.encode() if type(value) is str else value


def _if_possible(convert: Convert) -> Convert:
    def convert_or_keep(value: Any) -> Any:
        with contextlib.suppress(ValueError, NotImplementedError):  # pydantic may support the type
            return convert(value)
        return value

    return convert_or_keep
