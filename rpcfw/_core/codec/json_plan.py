"""Encodes and decodes typed values as JSON, with the same validation and field filtering as the native format.

Pydantic models read and write their own JSON, so aliases and computed fields behave as they do in FastAPI.
"""

from __future__ import annotations

import contextlib
import decimal
import functools
import math
from collections.abc import Callable
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec.constraints import rules_of
from rpcfw._core.codec.containers import holds_models
from rpcfw._core.codec.custom_inputs import is_known_to_pydantic, read_custom, wire_codecs
from rpcfw._core.codec.expansion import Deeper, decoder_of, read_deeper
from rpcfw._core.codec.json_defaults import default_setter
from rpcfw._core.codec.json_limits import MAX_DEPTH, check_json
from rpcfw._core.codec.models import pack_foreign
from rpcfw._core.codec.plan import ArgumentsPlan, Plan, plan_of
from rpcfw._core.codec.problems import MessageError, abridged, explain_decoding
from rpcfw._core.codec.projection import projection_of
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_custom,
    holds_encoded,
    holds_secrets,
    is_encoded,
    nested_types,
    wire_types,
)
from rpcfw._core.codec.structure import LISTS, bare, fields_of, is_union, parts_of, remembered, unqualified
from rpcfw._core.codec.validators import decodable, json_validator_of, known_custom, unpack_foreign
from rpcfw._core.custom_types import ArrayType, CustomType, custom_of, described_of
from rpcfw._core.custom_types.arrays import to_lists
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import sort_of

_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"000000000")
_LONG_NUMBER = b"0" * 19
"""An integer with fewer digits than this always fits in 64 bits."""
_MAX_EXPLAINED_BYTES = 1 << 20


def _read_foreign(declared: Any, value: Any) -> Any:
    """Validate a value that msgspec cannot decode, such as a pydantic model, in pydantic's JSON mode."""
    if isinstance(declared, type) and issubclass(declared, Deeper):
        return read_deeper(declared, value, _read_foreign, str_keys=True)
    validator = getattr(declared, "__pydantic_validator__", None)
    if validator is not None:
        validate = json_validator_of(declared)
        try:
            return validator.validate_json(encode_json(value)) if validate is None else validate(value)
        except ValueError as error:
            raise abridged(error) from error.__cause__
    custom = known_custom(declared)
    return unpack_foreign(declared, value) if custom is None else read_custom(custom, value, is_json=True)


def _write_foreign(value: Any) -> Any:
    """Convert an object that msgspec cannot encode, such as a pydantic model, to one that it can."""
    serializer = getattr(type(value), "__pydantic_serializer__", None)
    return (
        pack_foreign(value) if serializer is None else msgspec.Raw(serializer.to_json(value, by_alias=True))
    )


encode_json: Callable[[Any], bytes] = msgspec.json.Encoder(enc_hook=_write_foreign).encode
"""Encodes a value as JSON without removing any fields."""


def json_decoder(plan: Plan) -> Callable[[bytes], Any]:
    """Return a function that parses and validates JSON as the type of `plan`. The function raises MessageError.

    Raises:
        TypeError: The type cannot be represented in JSON.
    """
    declared, is_arguments = plan.type, isinstance(plan, ArgumentsPlan)
    parts = [field.type for field in fields_of(declared)] if is_arguments else [declared]
    for part in parts:
        _check_keys(part)
        _check_custom(part)
    parse = decoder_of(decodable(declared), _read_foreign, msgspec.json.Decoder).decode
    if sort_of(declared) == "model" and not holds_custom(declared):
        parse = declared.__pydantic_validator__.validate_json
    rules = rules_of(declared) if any(map(rules_of, parts)) else None
    has_models, has_secrets = any(map(holds_models, parts)), any(map(holds_secrets, parts))

    def explain(error: Exception, data: bytes) -> MessageError:
        if isinstance(error, msgspec.DecodeError) and not isinstance(error, msgspec.ValidationError):
            return MessageError(f"invalid JSON ({error})")
        packed = b""  # `explain_decoding` looks up the invalid value in a msgpack message
        if len(data) <= _MAX_EXPLAINED_BYTES:
            with contextlib.suppress(ValueError, OverflowError, msgspec.DecodeError):
                packed = msgspec.msgpack.encode(msgspec.json.decode(data))
        problem = explain_decoding(
            error, packed, lambda part: parse(encode_json(msgspec.msgpack.decode(part))), declared
        )
        return MessageError(problem.summary) if has_secrets else problem

    def decode(data: bytes) -> Any:
        if len(data) > MAX_DEPTH:
            check_json(data, has_models=has_models)
        try:
            value = parse(data) if rules is None else rules(parse(data))
        except Exception as error:
            if "got `float`" in str(error) and (rewritten := _with_integers(data)):
                return decode(rewritten)
            raise explain(error, data) from None
        if is_arguments:
            value = msgspec.structs.astuple(value)
        if _LONG_NUMBER in data.translate(_DIGITS_AS_ZEROS):  # apply the native format's integer range
            try:
                plan.encode(value)
            except OverflowError as error:
                problem = plan.encoding_error(error, value)
                raise MessageError(problem.summary) if has_secrets else problem from None
        return value

    return decode


wire_codecs["json"] = json_decoder


def json_encoder(declared: Any, plan: Plan) -> Callable[[Any], bytes]:
    """Return a function that encodes the declared fields of a value as JSON.

    Args:
        declared: The type of the value.
        plan: The native codec for that type. Its `encoding_error` explains the errors that the function raises.
    """
    _check_keys(declared)
    _check_custom(declared)
    passes, write = projection_of(declared).passes, encode_json
    is_custom = holds_custom(declared) or any(map(described_of, nested_types(declared)))
    if holds_encoded(declared) and not is_custom:
        write = functools.partial(adapter_of(declared).dump_json, by_alias=True)
    has_floats = any(bare(part) in (float, Any, object) for part in nested_types(declared))
    if sort_of(declared) == "model" and not is_custom:
        write, has_floats = functools.partial(declared.__pydantic_serializer__.to_json, by_alias=True), False
    set_defaults = default_setter(declared)

    def encode(value: Any) -> bytes:
        if not passes(value):  # convert it to the declared classes, as a native client would
            packed = plan.encode(value)
            packed = packed if isinstance(packed, bytes) else b"".join(packed)
            try:
                value = plan.decode_small(packed)
            except Exception as error:
                raise plan.decoding_error(error, packed) from None
        if set_defaults is not None:
            set_defaults(value)
        if is_custom:
            value = json_ready(declared, value)
        data = write(value)
        if has_floats and b"null" in data:  # msgspec writes NaN and infinity as null
            _check_finite(value)
        return data

    return encode


def json_ready(declared: Any, value: Any) -> Any:
    """Replace the custom types in a valid value with their JSON, and the objects around them with dicts and lists."""
    if value is None or not _needs_conversion(declared):
        return value
    declared = unqualified(declared)
    if is_encoded(declared):
        return msgspec.Raw(adapter_of(declared).dump_json(value, by_alias=True))
    if custom := known_custom(declared):
        return msgspec.Raw(_custom_json(custom, value))
    declared = bare(declared)
    target, arguments = get_origin(declared) or declared, get_args(declared)
    if is_union(declared):
        return json_ready(_member_of(arguments, value), value)
    if sort_of(target) == "model":
        return msgspec.Raw(target.__pydantic_serializer__.to_json(value, by_alias=True, fallback=_in_model))
    if sort_of(target):
        return _ready_fields(declared, value)
    if target in MAPS:
        return {key: json_ready(arguments[1], part) for key, part in value.items()}
    if target is tuple and Ellipsis not in arguments:
        return [*map(json_ready, arguments, value)]
    return [json_ready(arguments[0], item) for item in value]


@remembered
def _needs_conversion(declared: Any) -> bool:
    return holds_custom(declared) or holds_encoded(declared)


def _member_of(members: tuple[Any, ...], value: Any) -> Any:
    """Return the member of a union that a valid value belongs to, or `Any` if it needs no conversion."""
    members = tuple(member for member in members if member not in (type(None), msgspec.UnsetType))
    for member in members:
        target = get_origin(bare(member)) or bare(member)
        cls = dict if sort_of(target) == "typed dict" else target
        if len(members) == 1 or type(value) is cls:
            return member
        if is_union(bare(member)) and (found := _member_of(get_args(bare(member)), value)) is not Any:
            return found
    collections = (
        MAPS
        if isinstance(value, dict)
        else (tuple, *LISTS) * isinstance(value, list | tuple | set | frozenset)
    )
    return next((member for member in members if get_origin(bare(member)) in collections), Any)


def _ready_fields(declared: Any, value: Any) -> Any:
    config = getattr(value, "__struct_config__", None)
    fields = {} if config is None or config.tag is None else {config.tag_field: config.tag}
    for field in fields_of(declared):
        part = (
            value.get(field.name, msgspec.UNSET)
            if isinstance(value, dict)
            else getattr(value, field.attribute)
        )
        if part is not msgspec.UNSET:
            fields[field.name] = json_ready(field.type, part)
    return [*fields.values()] if isinstance(value, tuple) or (config and config.array_like) else fields


def _custom_json(custom: CustomType | ArrayType, value: Any) -> bytes:
    try:
        if isinstance(custom, ArrayType):
            return encode_json(to_lists(value))
        return _wire_encoder(custom.wire_type)(custom.encode(value))
    except ValueError as error:
        raise MessageError(str(error)) from error


@remembered
def _wire_encoder(wire_type: Any) -> Callable[[Any], bytes]:
    return json_encoder(wire_type, plan_of(wire_type))


def _in_model(value: Any) -> Any:
    """Convert a value that pydantic cannot serialize, such as an array, to built-in types."""
    custom = next(filter(None, map(custom_of, type(value).__mro__)), None)
    return pack_foreign(value) if custom is None else msgspec.json.decode(_custom_json(custom, value))


def _check_custom(declared: Any) -> None:
    """Raise TypeError if a type contains a registered class or an array that JSON cannot represent."""
    if not holds_custom(declared):
        return
    for wire_type in wire_types(declared):
        _check_keys(wire_type)
    for part in nested_types(declared):
        if (custom := custom_of(part)) and custom.json_type is None:
            raise TypeError(f"JSON cannot represent the items of {custom.name}; use another dtype")
        for inner in filter(None, map(custom_of, nested_types(part) if sort_of(part) == "model" else ())):
            if issubclass(inner.cls, str | bytes | int | float) and not is_known_to_pydantic(inner.cls):
                raise TypeError(
                    f"pydantic writes {inner.name} to JSON as its base class; define "
                    "__get_pydantic_core_schema__ instead of registering it, or use a dataclass"
                )


def _with_integers(data: bytes) -> bytes | None:
    """Rewrite numbers such as ``1.0`` as ``1``, because JSON Schema counts them as integers.

    Return None if the document has no such number, or is too large or invalid.
    """
    changed: list[str] = []

    def rewrite(text: str) -> Any:
        number = decimal.Decimal(text)
        if number.adjusted() > len(_LONG_NUMBER) or number != number.to_integral_value():
            return msgspec.Raw(text)
        changed.append(text)
        return int(number)

    if len(data) <= _MAX_EXPLAINED_BYTES:
        with contextlib.suppress(ValueError, ArithmeticError, msgspec.DecodeError):
            rewritten = encode_json(msgspec.json.Decoder(float_hook=rewrite).decode(data))
            return rewritten if changed else None
    return None


def _check_keys(declared: Any) -> None:
    """Raise TypeError if a type contains a dict with bool keys outside of a pydantic model."""
    for part in parts_of(declared, inside=("dataclass", "struct", "typed dict", "named tuple")):
        if get_origin(part) in MAPS and get_args(part) and bare(get_args(part)[0]) is bool:
            raise TypeError(f"the keys of {part} cannot be represented in JSON; use str or int keys")


def _check_finite(value: Any) -> None:
    """Raise MessageError if a value contains NaN or infinity. Pydantic models follow their own `ser_json_inf_nan`."""
    pending = [msgspec.to_builtins(value, enc_hook=_unless_model)]
    while pending:
        part = pending.pop()
        if isinstance(part, float) and not math.isfinite(part):
            raise MessageError(
                "JSON cannot represent NaN or infinity; return None instead, or request msgpack"
            )
        if isinstance(part, dict | list | tuple):
            pending += part.values() if isinstance(part, dict) else part


def _unless_model(value: Any) -> Any:
    is_written = isinstance(value, msgspec.Raw) or hasattr(type(value), "__pydantic_serializer__")
    return None if is_written else pack_foreign(value)
