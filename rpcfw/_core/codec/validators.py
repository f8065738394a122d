"""Decodes pydantic models by passing the decoded built-in values to the model's validator."""

# pydantic is imported only if a declared type needs it. A program that declares a model has imported pydantic itself,
# so checking `sys.modules` is enough.

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.custom_inputs import InputConverter, read_custom
from rpcfw._core.codec.dataclass_unions import joins_dataclasses
from rpcfw._core.codec.expansion import Adapted, Deeper, adapted, read_deeper
from rpcfw._core.codec.model_inputs import Aliases, UnsetFields, needs_aliases, nested_schemas
from rpcfw._core.codec.models import pack_revealing
from rpcfw._core.codec.problems import abridged
from rpcfw._core.codec.pydantic_types import adapter_of, holds_custom, holds_foreign, is_encoded, nested_types
from rpcfw._core.codec.structure import AnyInstance, fields_of, is_native, is_union, parts_of, remembered
from rpcfw._core.codec.unset import without_marks
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.references import is_reference

Validate = Callable[[Any], Any]


def unpack_foreign(declared: Any, value: Any) -> Any:
    """Decode a type that msgspec does not support, by passing the value to its pydantic validator."""
    if declared is object:
        return value
    if is_reference(declared):
        return declared.decode(value)
    if isinstance(declared, type) and issubclass(declared, Deeper):
        return read_deeper(declared, value, unpack_foreign)
    validate = validator_of(declared)
    if validate is not None:
        try:
            return validate(value)
        except ValueError as error:
            raise abridged(error) from error.__cause__
    if custom := known_custom(declared):
        return read_custom(custom, value)
    raise NotImplementedError(f"{declared!r} cannot be serialized")


known_custom = remembered(custom_of)


def unpack_marked(declared: Any, value: Any) -> Any:
    """Validate decoded data with pydantic, leaving the fields that the sender did not set out of `model_fields_set`."""
    if isinstance(declared, type) and issubclass(declared, Deeper):
        return read_deeper(declared, value, unpack_marked)
    validate = _marked_validator_of(declared)
    if validate is not None:
        try:
            return validate(value)
        except ValueError as error:
            raise abridged(error) from error.__cause__
    return unpack_foreign(declared, without_marks(value) if known_custom(declared) else value)


@functools.lru_cache(maxsize=4096)
def _marked_validator_of(declared: Any) -> Validate | None:
    validate = validator_of(declared)
    return None if validate is None else UnsetFields(_core_schema(declared), validate, _encode)


_encode = msgspec.msgpack.Encoder(enc_hook=pack_revealing).encode


@functools.lru_cache(maxsize=4096)
def validator_of(declared: Any) -> Validate | None:
    """Return a function that builds a model from a dict keyed by field name, or None if the type is not a model."""
    validator = getattr(declared, "__pydantic_validator__", None)
    if validator is None:
        return None
    schema = _core_schema(declared)
    if issubclass(get_origin(declared) or declared, Adapted):
        validate = _by_name(validator, schema, also_as_json=is_strict(schema))
    else:
        validate = _by_name(validator, schema)
        validate = _after_conversion(declared, validate) if is_strict(schema) else validate
    return _with_custom_types(declared, validate, is_json=False) if holds_custom(declared) else validate


@functools.lru_cache(maxsize=4096)
def json_validator_of(model: Any) -> Validate | None:
    """Return a validator for parsed JSON if a model has custom types, which pydantic's JSON mode rejects."""
    if not holds_custom(model):
        return None
    validate: Validate = model.__pydantic_validator__.validate_python
    if not isinstance(model, AnyInstance) and is_strict(_core_schema(model)):
        validate = _after_conversion(model, validate)
    return _with_custom_types(model, validate, is_json=True)


def _with_custom_types(declared: Any, validate: Validate, *, is_json: bool) -> Validate:
    """Wrap a pydantic validator so that registered classes and arrays are converted first."""
    inner = declared.declared if isinstance(declared, AnyInstance) else declared
    convert = InputConverter(is_json=is_json).of(inner)
    return lambda value: validate(convert(value))


def _by_name(validator: Any, schema: Any, *, also_as_json: bool = False, **options: Any) -> Validate:
    """Return a function that validates a value whose keys are field names rather than aliases."""
    rename = Aliases(schema) if needs_aliases(schema) else None
    if rename is None:
        options |= {"by_alias": False, "by_name": True}
    validate: Validate = functools.partial(validator.validate_python, **options)
    if also_as_json:
        validate = _also_as_json(validate, functools.partial(validator.validate_json, **options))
    return validate if rename is None else lambda value: validate(rename(value))


# ------------------------------------------------------------------------------------------------ strict models


def _core_schema(declared: Any) -> Any:
    return adapter_of(declared.declared if isinstance(declared, AnyInstance) else declared).core_schema


def is_strict(schema: Any) -> bool:
    """Return whether any part of a core schema uses strict mode."""
    return any(part.get("strict") or part.get("config", {}).get("strict") for part in nested_schemas(schema))


def _after_conversion(model: Any, validate: Validate) -> Validate:
    """Wrap the validator of a strict model so that values sent as strings, such as dates, are converted first.

    A value that cannot be converted is passed on, so that pydantic reports the error.
    """
    infos = getattr(model, "model_fields", {})
    convert = {
        field.name: _converter(field.type)
        for field in fields_of(model)
        if not holds_custom(field.type)
        and not (infos and any(map(is_encoded, nested_types(infos[field.name].rebuild_annotation(), ()))))
    }
    is_root = getattr(model, "__pydantic_root_model__", False)

    def validate_converted(value: Any) -> Any:
        if is_root and convert:
            return validate(convert["root"](value))
        if isinstance(value, dict):
            value = {name: convert[name](part) if name in convert else part for name, part in value.items()}
        return validate(value)

    return validate_converted


def _converter(declared: Any) -> Validate:
    from pydantic import ValidationError

    read: Validate
    if not is_native(declared) or holds_foreign(declared):
        adapter = adapter_of(declared)
        read = _by_name(adapter.validator, adapter.core_schema, strict=False)
    elif _joins_models(declared) or any(map(joins_dataclasses, nested_types(declared))):
        adapter = adapter_of(declared)
        read = _by_name(adapter.validator, adapter.core_schema, also_as_json=True)
    else:
        read = functools.partial(msgspec.convert, type=declared, dec_hook=unpack_foreign)

    def convert(value: Any) -> Any:
        try:
            return read(value)
        except (ValidationError, msgspec.ValidationError):
            return value

    return convert


def _also_as_json(validate_python: Validate, validate_json: Validate) -> Validate:
    """Return a validator that falls back to JSON mode, in which strict models accept a string for a date."""
    from pydantic import ValidationError

    def validate(value: Any) -> Any:
        try:
            return validate_python(value)
        except ValidationError:
            if _holds_binary(value):  # JSON does not support it
                raise
            return validate_json(msgspec.json.encode(value))

    return validate


def _holds_binary(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_holds_binary, value.values()))
    return any(map(_holds_binary, value)) if isinstance(value, list) else isinstance(value, bytes)


# --------------------------------------------------------------------------------------------- unions of models


def decodable(declared: Any) -> Any:
    """Return the type that msgspec should decode for an annotation."""
    # This is a placeholder class if pydantic must decode the type.
    # Only pydantic can distinguish the models in a union. The placeholder class has a validator, so `unpack_foreign`
    # treats it as a model. Raises TypeError if the type is not supported.
    if "pydantic" not in sys.modules or not _joins_models(declared):
        return declared
    try:
        return adapted(declared)
    except TypeError as error:
        problem = str(error).replace("contains a pydantic type", "contains a union of pydantic models")
        raise TypeError(problem) from error


@remembered
def _joins_models(declared: Any) -> bool:
    """Return whether a type contains a union that includes a model."""
    return any(
        is_union(part)
        and len(set(get_args(part)) - {type(None)}) > 1
        and any(sort_of(get_origin(inner) or inner) == "model" for inner in parts_of(part))
        for part in parts_of(declared, inside=("dataclass", "typed dict", "named tuple"))
    )
