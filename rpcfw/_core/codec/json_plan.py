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

from rpcfw._core.codec.containers import holds_models
from rpcfw._core.codec.expansion import Deeper, decoder_of, read_deeper
from rpcfw._core.codec.foreign import adapter_of, holds_encoded, holds_secrets, nested_types
from rpcfw._core.codec.json_defaults import default_setter
from rpcfw._core.codec.json_limits import MAX_DEPTH, check_json
from rpcfw._core.codec.models import pack_foreign
from rpcfw._core.codec.plan import ArgumentsPlan, Plan
from rpcfw._core.codec.problems import MessageError, abridged, explain_decoding
from rpcfw._core.codec.projection import projection_of
from rpcfw._core.codec.rules import rules_of
from rpcfw._core.codec.structure import bare, fields_of, parts_of, sort_of
from rpcfw._core.codec.validators import decodable, unpack_foreign
from rpcfw._core.hints import MAPS

_DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"000000000")
_LONG_NUMBER = b"0" * 19
"""An integer with fewer digits than this always fits in 64 bits."""
_MAX_EXPLAINED_BYTES = 1 << 20


def _read_foreign(declared: Any, value: Any) -> Any:
    """Validate a value that msgspec cannot decode, such as a pydantic model, in pydantic's JSON mode."""
    if isinstance(declared, type) and issubclass(declared, Deeper):
        return read_deeper(declared, value, _read_foreign, str_keys=True)
    validator = getattr(declared, "__pydantic_validator__", None)
    try:
        return (
            unpack_foreign(declared, value)
            if validator is None
            else validator.validate_json(encode_json(value))
        )
    except ValueError as error:
        raise abridged(error) from error.__cause__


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
    parse = decoder_of(decodable(declared), _read_foreign, msgspec.json.Decoder).decode
    if sort_of(declared) == "model":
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


def json_encoder(declared: Any, plan: Plan) -> Callable[[Any], bytes]:
    """Return a function that encodes the declared fields of a value as JSON.

    Args:
        declared: The type of the value.
        plan: The native codec for that type. Its `encoding_error` explains the errors that the function raises.
    """
    _check_keys(declared)
    passes, write = projection_of(declared).passes, encode_json
    if holds_encoded(declared):
        write = functools.partial(adapter_of(declared).dump_json, by_alias=True)
    has_floats = any(bare(part) in (float, Any, object) for part in nested_types(declared))
    if sort_of(declared) == "model":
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
        data = write(value)
        if has_floats and b"null" in data:  # msgspec writes NaN and infinity as null
            _check_finite(value)
        return data

    return encode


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
    return None if hasattr(type(value), "__pydantic_serializer__") else pack_foreign(value)
