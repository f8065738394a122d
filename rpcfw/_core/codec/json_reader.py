"""Decodes JSON as a declared type, with the same validation as the native format.

Pydantic models read their own JSON, so aliases behave as they do in FastAPI.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from rpcfw._core.codec.containers import unchecked_bytes
from rpcfw._core.codec.json_literals import COARSE, Literals
from rpcfw._core.codec.json_writer import check_representable, encode_json
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.limits.expansion import counting_messages
from rpcfw._core.codec.limits.fail_fast import json_validator
from rpcfw._core.codec.limits.json_limits import MAX_DEPTH, check_json, checking_copies
from rpcfw._core.codec.plan import ArgumentsPlan, Plan
from rpcfw._core.codec.problems import MessageError, abridged, explain_decoding
from rpcfw._core.codec.pydantic_types import holds_secrets, holds_unknown
from rpcfw._core.codec.structure import fields_of
from rpcfw._core.codec.targets import decoder_of
from rpcfw._core.codec.validators import JSON
from rpcfw._core.hints.shape import sort_of

_LONG_NUMBER = b"0" * 19
"""An integer with fewer digits than this always fits in 64 bits."""
_MAX_EXPLAINED_BYTES = 1 << 20


def _fields_of_model(value: Any) -> Any:
    return [*value.__dict__.values(), value.__pydantic_extra__] if sort_of(type(value)) == "model" else None


_check_range = msgspec.msgpack.Encoder(enc_hook=_fields_of_model).encode
"""Raises OverflowError if a value has an integer that the other formats cannot carry. It runs no serializers."""


def json_decoder(plan: Plan) -> Callable[[bytes], Any]:
    """Return a function that parses and validates JSON as the type of `plan`. The function raises MessageError.

    Raises:
        TypeError: The type cannot be represented in JSON.
    """
    declared, is_arguments = plan.type, isinstance(plan, ArgumentsPlan)
    parts = [field.type for field in fields_of(declared)] if is_arguments else [declared]
    check_representable(declared)
    parse = decoder_of(declared, JSON)
    if sort_of(declared) == "model" and not holds_unknown(declared):
        parse = json_validator(declared.__pydantic_validator__)
    parse, literals = checking_copies(declared, parse), Literals(declared)
    rewrite = literals.before
    costs, has_secrets = cost_model(declared), any(map(holds_secrets, parts))
    unchecked = unchecked_bytes(costs)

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

    def decode(data: bytes, is_first: bool = True) -> Any:
        coarse = data.translate(COARSE)
        if len(data) > unchecked or (len(data) > MAX_DEPTH and coarse.count(b"[") > MAX_DEPTH):
            check_json(data, costs)
        has_digits = coarse.find(b"0000000") >= 0  # `in` first tries to convert the bytes to an integer
        try:
            value = parse(data if rewrite is None else rewrite(data, coarse, has_digits))
        except Exception as error:
            error = abridged(error)  # under the same name, so that the long error is freed
            if is_first and "got `float`" in str(error) and (rewritten := literals.after(data)) is not data:
                return decode(rewritten, False)
            raise explain(error, data) from None
        if is_arguments:
            value = msgspec.structs.astuple(value)
        if has_digits and _LONG_NUMBER in coarse:  # apply the native format's integer range
            try:
                _check_range(value)
            except OverflowError as error:
                problem = plan.encoding_error(error, value)
                raise MessageError(problem.summary) if has_secrets else problem from None
        return value

    return counting_messages(parts, decode)
