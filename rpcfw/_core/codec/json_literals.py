"""Rewrites the few JSON literals that msgspec or pydantic would misread, only where the declared type requires it.

| Literal | Declared type | Result |
|---|---|---|
| ``2.0`` | `int` | ``2``, because JSON Schema counts it as an integer |
| ``1.10`` | `Decimal` | ``"1.10"``, because a hook would receive a float |
| ``1.5`` | `Decimal` whose validator reads the input | Unchanged, because a float has the same digits |
| ``"NaN"`` | `Decimal` | An error, as in pydantic |
| ``"23:59:59.9999999"`` | `time`, `datetime` | Truncated as in pydantic, because msgspec would round it to midnight |
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import functools
import re
from collections.abc import Callable
from typing import Any, get_origin

import msgspec

from rpcfw._core.codec.choices import choices_of
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.pydantic_types import (
    holds_custom,
    is_encoded,
    is_foreign,
    nested_types,
    reads_input,
    takes_input,
    wire_types,
)
from rpcfw._core.codec.structure import OUTSIDE_MODELS, bare, is_union, shape_of
from rpcfw._core.codec.targets import target_of
from rpcfw._core.codec.unions import members_of
from rpcfw._core.codec.walker import Convert, Walker, same
from rpcfw._core.custom_types import CustomType, custom_of
from rpcfw._core.hints.shape import Field, sort_of

MAX_REWRITTEN_BYTES = 1 << 20
"""A larger document must write its integers without a fraction."""

_ENDS, _STARTS = b"]} \t\r\n", b'"+- sS' + bytes(range(128, 256))
COARSE = bytes.maketrans(b"123456789{EaifAIFN_" + _STARTS, b"000000000[ennnnnnnn" + b'"' * len(_STARTS))
"""A translation after which a few searches for short strings show that most documents need no change."""
_FINE = bytes.maketrans(b"23456789ENAIFTY" + _ENDS, b"11111111enaifty" + b"," * len(_ENDS))
"""Leaves only the digits 0 and 1, lowercase letters, and commas after numbers, for the following patterns."""
_INTEGRAL = (rb"\.0+,", rb"e[-+]?[01]+,")
_INEXACT = (rb"\.[01]*0,", rb"e[-+]?[01]+,", rb"\.(?:[01]{8,}+,|(?<=[01]{8}\.)[01]++,)")
_NOT_FINITE = (rb'nan[01]*+[",\\\x80-\xff]', rb'inf(?:inity)?[",\\\x80-\xff]', rb"\\u00[01]")
_NANOSECONDS = (rb":[01][01]\.[01]{7}",)
_FRACTION = re.compile(rb"\.\d++(?:[\s,\]}]|$)").search
_WHOLE_FLOAT = re.compile(rb"(?:\.0|e\+?\d+)(?:[,\]}]|$)").search
_EXCESS_DIGITS = re.compile(r"(?<=:\d\d\.\d{6})\d+")
_TIMES = (datetime.datetime, datetime.time)


def truncated(text: Any) -> Any:
    """Return the text of a time or datetime with at most six digits after the seconds."""
    return _EXCESS_DIGITS.sub("", text, 1) if type(text) is str else text


class Literals:
    """Rewrites the JSON documents of one type.

    Attributes:
        before: Rewrites a document if necessary, before it is decoded. It is None if that is never necessary.
            It takes the document, its translation with `COARSE`, and whether it has seven digits in a row.
        after: Rewrites a document in which the decoder found a float in place of an integer.
    """

    def __init__(self, declared: Any) -> None:
        types = [declared, *wire_types(declared)]
        everywhere = [bare(part) for each in types for part in nested_types(each)]
        outside = [bare(part) for each in types for part in nested_types(each, OUTSIDE_MODELS)]
        has_hooks = holds_custom(declared) or target_of(declared)[0] is not declared
        has_hooks = has_hooks or any(sort_of(part) == "model" for part in outside)
        # Decoding twice would run validators twice.
        has_code = has_hooks or any(hasattr(get_origin(part) or part, "__post_init__") for part in outside)
        self._has_decimals = decimal.Decimal in everywhere
        patterns = {
            *_INTEGRAL * (has_code and any(map(_is_integer, outside))),
            *_INEXACT * (has_hooks and self._has_decimals),
            *_NOT_FINITE * (decimal.Decimal in outside),
            *_NANOSECONDS * any(part in _TIMES for part in outside),
        }
        self._searches = [re.compile(pattern).search for pattern in patterns]
        self._has_numbers = not patterns.isdisjoint((*_INTEGRAL, *_INEXACT))
        self._has_times, self._may_be_nan = _NANOSECONDS[0] in patterns, _NOT_FINITE[0] in patterns
        self._is_only_for_integers = patterns <= {*_INTEGRAL}
        self._rewrite = _Rewriter(in_model=False).of(declared)
        self.before: Callable[[bytes, bytes, bool], bytes] | None = self._if_suspect if patterns else None
        self.after: Callable[[bytes], bytes] = same if has_code else self._if_small

    def _if_suspect(self, data: bytes, coarse: bytes, has_digits: bool) -> bytes:
        if not (  # `find` is faster than `in`
            (has_digits and self._has_times)
            or (self._may_be_nan and (coarse.find(b'"nnn') >= 0 or data.find(b"\\") >= 0))
            or (self._has_numbers and (coarse.find(b"0e") >= 0 or _FRACTION(data)))
        ):
            return data
        folded = data.translate(_FINE, b"_") + b","
        for search in self._searches:
            if search(folded):
                return self._if_small(data) if self._is_only_for_integers else self._rewritten(data)
        return data

    def _if_small(self, data: bytes) -> bytes:
        return self._rewritten(data) if len(data) <= MAX_REWRITTEN_BYTES else data

    def _rewritten(self, data: bytes) -> bytes:
        """Raises PlacedError. Syntax errors are left for the decoder to report."""
        keeps_digits = self._has_decimals or len(data) <= MAX_REWRITTEN_BYTES
        try:
            document = msgspec.json.Decoder(float_hook=msgspec.Raw if keeps_digits else None).decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return data
        return msgspec.json.encode(self._rewrite(document))


def exact_encoder(declared: Any) -> Callable[[Any], bytes]:
    """Return a function that encodes parsed JSON for pydantic, which would read ``2.0`` as ``Decimal("2")``.

    `Literals` leaves such a number unchanged if an enclosing type has a validator that reads the input.
    """
    if decimal.Decimal not in map(bare, nested_types(declared)):
        return msgspec.json.encode
    parse = msgspec.json.Decoder(float_hook=lambda text: msgspec.Raw(repr(float(text)))).decode
    rewrite = _Rewriter(in_model=True).of(declared)

    def encode(value: Any) -> bytes:
        data = msgspec.json.encode(value)
        return msgspec.json.encode(rewrite(parse(data))) if _WHOLE_FLOAT(data) else data

    return encode


def _is_integer(declared: Any) -> bool:
    return declared is int or any(type(getattr(each, "value", each)) is int for each in choices_of(declared))


class _Rewriter(Walker):
    """Rewrites a parsed document, in which numbers with a fraction or an exponent are `msgspec.Raw`."""

    def __init__(self, *, in_model: bool, is_input: bool = False) -> None:
        super().__init__()
        self._in_model, self._is_input = in_model, is_input

    @functools.cached_property
    def _for_models(self) -> _Rewriter:
        return self if self._in_model else _Rewriter(in_model=True, is_input=self._is_input)

    @functools.cached_property
    def _for_validators(self) -> _Rewriter:
        return self if self._is_input else _Rewriter(in_model=self._in_model, is_input=True)

    def of(self, declared: Any) -> Convert:
        if takes_input(declared) and not self._is_input:
            return self._for_validators.of(declared)
        inner = bare(declared)
        if isinstance(custom := custom_of(declared), CustomType):
            return (_Rewriter(in_model=False) if self._in_model else self).of(custom.wire_type)
        if custom or is_encoded(declared):
            return same
        if is_foreign(declared) and not self._in_model:
            return self._for_models.of(declared)
        if inner is decimal.Decimal:
            convert = _as_text if self._in_model else _as_finite_text
            return (
                (lambda value: value if _is_float(value) else convert(value)) if self._is_input else convert
            )
        if _is_integer(inner) or inner in _TIMES:
            return same if self._in_model else truncated if inner in _TIMES else _as_integer
        has_parts = is_union(inner) or get_origin(inner) or sort_of(inner)
        return self.inside(declared) if has_parts else same

    def field(self, owner: Any, field: Field) -> Convert:
        if sort_of(owner) != "model":
            return self.of(field.type)
        if hasattr(owner, "__table__"):  # a SQLModel table does not validate, so text would remain text
            return same
        models = self._for_models
        return (models._for_validators if reads_input(owner, field.name) else models).of(field.type)

    def key(self, declared: Any) -> Convert:
        return self.of(declared)

    def union(self, declared: Any) -> Convert:
        members, convert = members_of(declared), super().union(declared)
        classes = [*map(bare, members)]
        numeric = [each for each in members if bare(each) is decimal.Decimal]
        numeric += [each for each in members if _is_integer(bare(each))]
        numeric += [each for each in classes if sort_of(each) == "model" and shape_of(each).is_wrapper]
        number = self.of(numeric[0]) if numeric and float not in classes else same
        return lambda value: number(value) if type(value) is msgspec.Raw else convert(value)


def _is_float(value: Any) -> bool:
    """Return whether a number keeps its digits as a float."""
    if type(value) is not msgspec.Raw:
        return False
    shortest = repr(float(text := _as_text(value)))
    return shortest == text or ("e-" in shortest and f"{decimal.Decimal(shortest):f}" == text)


def _as_text(value: Any) -> Any:
    return bytes(value).decode() if type(value) is msgspec.Raw else value


def _as_finite_text(value: Any) -> Any:
    with contextlib.suppress(ArithmeticError):
        if type(value) is str and not decimal.Decimal(value).is_finite():
            raise PlacedError("expected a finite number", f", got {value!r:.60}")
    return _as_text(value)


def _as_integer(value: Any) -> Any:
    with contextlib.suppress(ArithmeticError):
        number = decimal.Decimal(_as_text(value)) if type(value) is msgspec.Raw else None
        if number is not None and number.adjusted() < 20 and number == number.to_integral_value():
            return int(number)
    return value
