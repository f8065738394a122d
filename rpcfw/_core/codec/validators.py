"""Decoding pydantic models: validates plain values by the rules of the model.

pydantic is imported only if a declared type needs it. A program that declares a model has imported pydantic itself, so
checking `sys.modules` is enough.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.expansion import AnyInstance, Deeper, read_deeper
from rpcfw._core.codec.structure import fields_of, is_native, is_union, parts_of, remembered, sort_of

Validate = Callable[[Any], Any]


def unpack_foreign(declared: Any, value: Any) -> Any:
    """msgspec's hook for types that it does not know. A model validates the plain value."""
    if declared is object:
        return value
    if isinstance(declared, type) and issubclass(declared, Deeper):
        return read_deeper(declared, value, unpack_foreign)
    validate = validator_of(declared)
    if validate is None:
        raise NotImplementedError(f"{declared!r} cannot be serialized")
    return validate(value)


@functools.lru_cache(maxsize=4096)
def validator_of(declared: Any) -> Validate | None:
    """The function that makes a model from a plain value, by field names; None if the type is no model."""
    validator = getattr(declared, "__pydantic_validator__", None)
    if validator is None:
        return None
    validate = functools.partial(validator.validate_python, by_alias=False, by_name=True)
    if isinstance(declared, type) and issubclass(declared, _Adapted):
        return validate if not declared.is_strict else _also_as_json(validator)
    return _after_conversion(declared, validate) if _is_strict(_core_schema(declared)) else validate


# ------------------------------------------------------------------------------------------------ strict models


def _core_schema(declared: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(declared).core_schema


def _is_strict(schema: Any) -> bool:
    """Whether any part of a core schema has the strict mode."""
    if isinstance(schema, Mapping):
        if schema.get("strict") is True or schema.get("config", {}).get("strict"):
            return True
        return any(_is_strict(part) for key, part in schema.items() if key not in _NO_SCHEMA)
    return isinstance(schema, list | tuple) and any(map(_is_strict, schema))


_NO_SCHEMA = ("config", "metadata", "serialization")


def _after_conversion(model: Any, validate: Validate) -> Validate:
    """Convert values to the types that a strict model requires, such as a date, which msgpack sends as text. Then
    validate them.

    A value that cannot be converted is passed on, so that pydantic reports the error.
    """
    convert = {field.name: _converter(field.type) for field in fields_of(model)}
    is_root = getattr(model, "__pydantic_root_model__", False)

    def validate_converted(value: Any) -> Any:
        if is_root:
            return validate(convert["root"](value))
        if isinstance(value, dict):
            value = {name: convert[name](part) if name in convert else part for name, part in value.items()}
        return validate(value)

    return validate_converted


def _converter(declared: Any) -> Validate:
    from pydantic import TypeAdapter, ValidationError

    read: Validate
    if not is_native(declared):
        read = functools.partial(TypeAdapter(declared).validate_python, strict=False)
    elif _joins_models(declared):
        read = _also_as_json(TypeAdapter(declared).validator)
    else:
        read = functools.partial(msgspec.convert, type=declared, dec_hook=unpack_foreign)

    def convert(value: Any) -> Any:
        try:
            return read(value)
        except (ValidationError, msgspec.ValidationError):
            return value

    return convert


def _also_as_json(validator: Any) -> Validate:
    """Validate a plain value. If that is refused, validate it as JSON, where strict mode accepts text for a date."""
    from pydantic import ValidationError

    def validate(value: Any) -> Any:
        try:
            return validator.validate_python(value, by_alias=False, by_name=True)
        except ValidationError:
            if _holds_binary(value):  # JSON does not support it
                raise
            return validator.validate_json(msgspec.json.encode(value), by_alias=False, by_name=True)

    return validate


def _holds_binary(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_holds_binary, value.values()))
    return any(map(_holds_binary, value)) if isinstance(value, list) else isinstance(value, bytes)


# --------------------------------------------------------------------------------------------- unions of models


def decodable(declared: Any) -> Any:
    """The type to give to msgspec: the declared one, or a placeholder if pydantic has to read it. Raises TypeError.

    msgspec cannot tell models in a union apart, but pydantic can. The placeholder class has a validator like a model,
    so `unpack_foreign` treats it as one.
    """
    if "pydantic" not in sys.modules or not _joins_models(declared):
        return declared
    from pydantic import PydanticUserError, TypeAdapter

    try:
        adapter: Any = TypeAdapter(declared)
    except PydanticUserError as error:
        raise TypeError(
            f"{declared} holds a union of pydantic models, so pydantic must read all of it, and cannot: "
            f"{str(error).splitlines()[0]}; make that part a dataclass or a model"
        ) from error
    known = {"__pydantic_validator__": adapter.validator, "is_strict": _is_strict(adapter.core_schema)}
    return type("Adapted", (_Adapted,), known)


class _Adapted(metaclass=AnyInstance):
    """Base of the placeholders. Any value counts as an instance, because msgspec checks that after pydantic has
    validated it.
    """

    __pydantic_validator__: Any
    is_strict: bool


@remembered
def _joins_models(declared: Any) -> bool:
    """Whether a type contains a union with a model in it."""
    return any(
        is_union(part)
        and len(set(get_args(part)) - {type(None)}) > 1
        and any(sort_of(get_origin(inner) or inner) == "model" for inner in parts_of(part))
        for part in parts_of(declared, inside=("dataclass", "typed dict", "named tuple"))
    )
