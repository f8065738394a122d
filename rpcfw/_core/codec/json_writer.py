"""Encodes typed values as JSON, with only their declared fields.

Pydantic models write their own JSON, so aliases and computed fields behave as they do in FastAPI.
"""

from __future__ import annotations

import decimal
import enum
import functools
import json
import math
import operator
import re
from collections.abc import Callable
from typing import Any, Literal, get_args, get_origin

import msgspec

from rpcfw._core.codec.encoders import checked
from rpcfw._core.codec.instances import (
    as_decimal,
    given_fields,
    instance_maker,
    is_fragile_union,
    narrowing,
    rows_maker,
    secret_maker,
    writable_maker,
)
from rpcfw._core.codec.models import pack_foreign
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.projection import Purpose, projection_of
from rpcfw._core.codec.projection.projection import always_false
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_custom,
    holds_encoded,
    holds_unknown,
    holds_validators,
    is_encoded,
    is_secret,
    nested_types,
    serializers_of,
    wire_types,
    writer_of,
)
from rpcfw._core.codec.serializers import serializer_of
from rpcfw._core.codec.structure import (
    LISTS,
    OUTSIDE_MODELS,
    SCALARS,
    bare,
    is_union,
    parts_of,
    remembered,
    shape_of,
)
from rpcfw._core.codec.unions import members_of
from rpcfw._core.codec.validators import is_known_to_pydantic
from rpcfw._core.codec.walker import Convert, Walker, same
from rpcfw._core.custom_types import ArrayType, Conversion, MessageType, custom_of
from rpcfw._core.custom_types.arrays import to_lists
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import REQUIRED, sort_of
from rpcfw._core.speedups.choice import records

_NOT_FINITE = "JSON cannot represent NaN or infinity; return None instead, or request msgpack"


def _write_foreign(value: Any) -> Any:
    """Convert an object that msgspec cannot encode, such as a pydantic model, to one that it can."""
    serializer = getattr(type(value), "__pydantic_serializer__", None)
    return (
        pack_foreign(value) if serializer is None else msgspec.Raw(serializer.to_json(value, by_alias=True))
    )


encode_json: Callable[[Any], bytes] = msgspec.json.Encoder(enc_hook=_write_foreign).encode
"""Encodes a value as JSON without removing any fields."""


class _FoundDecimal(Exception):
    """Stops the encoding of a value that has a Decimal, although its type declares none."""


def _stop(_: decimal.Decimal) -> None:
    raise _FoundDecimal


_encode_without_decimals = msgspec.json.Encoder(enc_hook=_write_foreign, decimal_format=_stop).encode


@remembered
def json_encoder(declared: Any) -> Callable[[Any], bytes]:
    """Return a function that encodes the declared fields of a value as JSON.

    The `encoding_error` method of the type's `Plan` explains the errors that the function raises.

    Raises:
        TypeError: The type cannot be represented in JSON.
    """
    _check_custom(declared)
    if sort_of(declared) == "model":
        return _model_writer(declared)
    projection, check, convert = projection_of(declared), checked(declared), _Writer().of(declared)
    passes = _readiness(declared) if _needs_conversion(declared) else projection.passes
    make_rows, find_object = rows_maker(declared), _object_finder(declared)
    reject_objects = _Scalars().of(declared)
    has_floats = any(
        bare(part) in (float, Any, object) or serializers_of(part) for part in nested_types(declared)
    )
    parts = [*map(bare, parts_of(declared, inside=OUTSIDE_MODELS))]
    write = _encode_without_decimals if float in parts and decimal.Decimal not in parts else encode_json
    with_floats = functools.cache(lambda: _FloatWriter().of(declared))

    def encode(given: Any) -> bytes:
        value = given
        if not passes(value) and not (make_rows and passes(value := make_rows(value))):
            value = convert(given := check(value))
        try:
            data = write(value)
        except _FoundDecimal:  # such as the result of SQL's AVG in a `float` field
            data = encode_json(value := with_floats()(given))
        if find_object and find_object(data, 1):
            reject_objects(_parsed(msgspec.Raw(data)))
        if has_floats and data.find(b"null") >= 0:  # msgspec writes NaN and infinity as null; `in` is slower
            _check_finite(value)
        return data

    return encode


@remembered
def _needs_conversion(declared: Any) -> bool:
    """Return whether msgspec may write other JSON than the schema describes, even for the declared classes."""
    parts = [*parts_of(declared, inside=OUTSIDE_MODELS)]
    return (
        holds_custom(declared)
        or holds_encoded(declared)
        or _holds_rows(declared)
        or decimal.Decimal in parts
        or any(map(_has_bool_keys, parts))
        or any(map(_omits_defaults, parts))
    )


def _readiness(declared: Any, around: tuple[Any, ...] = ()) -> Callable[[Any], bool]:
    """Return a quick check that a value needs no conversion. It covers lists, dataclasses and Decimals."""
    inner = bare(declared)
    if not _needs_conversion(declared):
        return projection_of(declared).passes
    if holds_custom(declared) or holds_encoded(declared) or inner in around:
        return always_false
    if inner is decimal.Decimal:
        return lambda value: type(value) is inner and value.is_finite()
    if is_union(inner) and len(members := members_of(inner)) == 1:
        member = _readiness(members[0], around)
        return lambda value: value is None or member(value)
    if get_origin(inner) is list:
        item = _readiness(get_args(inner)[0], around)
        return lambda value: type(value) is list and all(map(item, value))
    if sort_of(inner) != "dataclass":
        return always_false
    fields = shape_of(inner).fields
    stored = {field.name for field in fields} if _omits_defaults(inner) else None
    deep = [each for each in fields if _needs_conversion(each.type) or Purpose.SEND.may_change(each.type)]
    steps = [(each.name, _readiness(each.type, (*around, inner))) for each in deep]

    def is_ready(value: Any) -> bool:
        if type(value) is not inner or (stored and not stored <= value.__dict__.keys()):
            return False
        for name, check in steps:  # noqa: SIM110  # a generator is slower
            if not check(getattr(value, name)):
                return False
        return True

    return is_ready


def _holds_rows(declared: Any) -> bool:
    """Return whether a type contains a model that is an SQLAlchemy table, whose fields are loaded on access."""
    return any(sort_of(part) == "model" and hasattr(part, "__table__") for part in nested_types(declared))


def _has_bool_keys(declared: Any) -> bool:
    return get_origin(declared) in MAPS and bool(get_args(declared)) and bare(get_args(declared)[0]) is bool


def _omits_defaults(declared: Any) -> bool:
    """Return whether a dataclass has defaults in class attributes, which msgspec omits unless an instance has them."""
    cls = get_origin(declared) or declared
    fields = shape_of(declared).fields if sort_of(cls) == "dataclass" and cls.__dictoffset__ else ()
    return any(field.default is not REQUIRED and field.factory is None for field in fields)


def _model_writer(model: Any) -> Callable[[Any], bytes]:
    is_converted = _holds_rows(model) or any(map(is_fragile_union, nested_types(model)))
    passes = always_false if is_converted else projection_of(model).passes
    is_open = any(
        (get_origin(part) or part) in (Any, object, tuple, *LISTS, *MAPS) and not get_args(part)
        for part in nested_types(model)
    )
    is_open = is_open or any(sort_of(part) and shape_of(part).allows_extra for part in nested_types(model))
    options = {"fallback": _in_model} if is_open or holds_unknown(model) else {}
    write = functools.partial(model.__pydantic_serializer__.to_json, by_alias=True, **options)

    def write_any(value: Any) -> bytes:
        data: bytes = write(value if passes(value) else writable_maker(model)(value))
        return data

    if records is None or is_converted or (rows := projection_of(model).rows) is None:
        return write_any
    return functools.partial(records.encode_rows, model, *rows, write, write_any)


class _Writer(Walker):
    """Replaces the objects in a value with their declared fields, and other special values with their JSON."""

    rejects_objects = True

    def of(self, declared: Any) -> Convert:
        if is_encoded(declared):
            write = narrowing(declared, functools.partial(adapter_of(declared).dump_json, by_alias=True))
            return lambda value: msgspec.Raw(write(value))
        if serializers_of(declared):
            return serializer_of(declared, self.of, parse=_parsed)
        if custom := custom_of(declared):
            return lambda value: msgspec.Raw(_custom_json(custom, value))
        if bare(declared) is decimal.Decimal:
            return _decimal
        if is_secret(cls := get_origin(bare(declared)) or bare(declared)):
            return secret_maker(cls)
        return (
            self.inside(declared)
            if _needs_conversion(declared) or Purpose.SEND.may_change(declared)
            else same
        )

    def key(self, declared: Any) -> Convert:
        if serializers_of(declared):
            return serializer_of(declared, parse=_parsed)
        return (lambda key: "true" if key else "false") if bare(declared) is bool else same

    def record(self, declared: Any) -> Convert:
        cls, shape = get_origin(declared) or declared, shape_of(declared)
        if shape.sort == "model":
            write = _model_writer(cls)
            return lambda value: msgspec.Raw(write(value))
        steps = [(field.name, self.of(field.type)) for field in shape.fields]
        steps = [step for step in steps if step[1] is not same]
        names = [field.name for field in shape.fields]
        # The second name makes the result a tuple even if there is only one field.
        get = operator.attrgetter(*(field.attribute for field in shape.fields), "__class__", "__class__")
        optional = [field for field in shape.fields if field.may_be_absent and shape.layout == "map"]
        omits_defaults = shape.sort == "struct" and cls.__struct_config__.omit_defaults

        create = functools.cache(lambda: instance_maker(declared))
        has_validators = shape.sort == "typed dict" and holds_validators(declared)

        def write_fields(value: Any) -> Any:
            if shape.sort == "typed dict":
                fields = given_fields(declared, value)
                if has_validators and (not isinstance(value, dict) or len(value) > len(fields)):
                    fields = create()(fields)
            else:
                value = value if isinstance(value, cls) else create()(value)
                fields = dict(zip(names, get(value)))  # noqa: B905  # the last values are not fields
                for field in optional:
                    part = fields[field.name]
                    if part is msgspec.UNSET or (omits_defaults and _is_default(part, field.default)):
                        del fields[field.name]
            for name, convert in steps:
                try:
                    if name in fields:
                        fields[name] = convert(fields[name])
                except PlacedError as error:
                    raise error.within(f".{name}") from None
            if shape.tag:
                fields = {shape.tag[0]: shape.tag[1], **fields}
            return [*fields.values()] if shape.layout == "array" else fields

        return write_fields


class _FloatWriter(_Writer):
    """A writer that also converts a Decimal in place of a float, which would be written as text."""

    def of(self, declared: Any) -> Convert:
        if _is_opaque(declared) or float not in map(bare, parts_of(declared, inside=OUTSIDE_MODELS)):
            return super().of(declared)
        if {*map(bare, members_of(declared))} <= {float, int, type(None)}:
            return lambda value: float(value) if isinstance(value, decimal.Decimal) else value
        return self.inside(declared)


def _parsed(value: Any) -> Any:
    """Return the JSON of a converted value as built-in types."""
    data = encode_json(value)
    if b"null" in data:  # msgspec writes NaN as null, but a wrap serializer must be able to replace it
        plain = msgspec.to_builtins(value, str_keys=True, enc_hook=lambda part: json.loads(encode_json(part)))
        data = json.dumps(plain).encode()
    return json.loads(data)  # unlike msgspec, it reads the `Infinity` that a model may write


class _Scalars(Walker):
    """Rejects parsed JSON that has an object in place of a scalar, such as a user's row in a `str` field."""

    def of(self, declared: Any) -> Convert:
        if _is_opaque(declared):
            return same
        return _scalar if _is_scalar(declared) else self.inside(declared)

    def unfit(self, expected: str, value: Any) -> Any:
        return _scalar(value, expected)


def _scalar(value: Any, expected: str = "a scalar") -> Any:
    if type(value) is dict:
        raise PlacedError(f"expected {expected}, got an object")
    return [*map(_scalar, value)] if type(value) is list else value


def _is_opaque(declared: Any) -> bool:
    """Return whether a value of a type may be any JSON."""
    inner = bare(declared)
    is_written = is_encoded(declared) or serializers_of(declared) or custom_of(declared)
    is_open = inner in (Any, object, tuple, *LISTS, *MAPS) or sort_of(inner) == "model"
    return bool(is_written or is_open or (is_union(inner) and any(map(_is_opaque, members_of(inner)))))


def _is_scalar(declared: Any) -> bool:
    inner = bare(declared)
    if isinstance(inner, type):
        return inner in SCALARS or issubclass(inner, enum.Enum) or bool(writer_of(bare(declared)))
    return get_origin(inner) is Literal


def _has_scalars(declared: Any, around: tuple[Any, ...] = ()) -> bool:
    """Return whether the JSON of a type can have a scalar that is not inside an object."""
    inner = bare(declared)
    if _is_opaque(declared) or inner in around or get_origin(inner) in MAPS:
        return False
    if sort_of(get_origin(inner) or inner):
        return shape_of(inner).layout == "array"
    parts = members_of(inner) if is_union(inner) else [each for each in get_args(inner) if each is not ...]
    return _is_scalar(inner) or any(_has_scalars(part, (*around, inner)) for part in parts)


def _object_finder(declared: Any) -> Callable[[bytes, int], Any] | None:
    """Return a quick search for the objects in JSON that `_Scalars` may reject, or None if the type has no scalars."""
    # msgspec writes every field of any dataclass, and checking the class of each scalar would be slow.
    parts = [*parts_of(declared, OUTSIDE_MODELS)]
    shapes = [shape_of(part) for part in parts if sort_of(get_origin(part) or part) in OUTSIDE_MODELS]
    fields = [(f'"{each.name}', _has_scalars(each.type)) for shape in shapes for each in shape.fields]
    has_maps = any(get_origin(part) in MAPS and _has_scalars((Any, *get_args(part))[-1]) for part in parts)
    if not (has_maps or _has_scalars(declared) or any(has_scalars for _, has_scalars in fields)):
        return None
    is_positional = any(get_origin(part) is tuple for part in parts) or any(
        shape.layout == "array" for shape in shapes
    )
    others = [name for name, has_scalars in fields if not has_scalars] if has_maps else [""]

    def after(sign: str, names: list[str]) -> list[str]:
        return [f'(?<{sign}{re.escape(name)}":{bracket}{{)' for name in names for bracket in ("", r"\[")]

    places = ["".join(after("!", others)), *after("=", [name for name, has_scalars in fields if has_scalars])]
    usual = "" if is_positional else "(?<!},{)" + r"(?<!^\[{)" * (not _has_scalars(declared))
    key = '(?=["}])'  # a brace in a string is rarely followed by one of these
    return re.compile(f"{{{key}{usual}(?:{'|'.join(places)})".encode()).search


def _is_default(value: Any, default: Any) -> bool:
    """Return whether msgspec omits a field of a Struct that has `omit_defaults`."""
    return value is default or (
        type(value) is type(default) and type(value) in (list, set, dict) and not value
    )


def _decimal(value: Any) -> Any:
    """Return a number in a `Decimal` field as a finite Decimal, which is written as text."""
    value = as_decimal(value)
    if isinstance(value, decimal.Decimal) and not value.is_finite():
        raise PlacedError(_NOT_FINITE)
    return value


def _custom_json(custom: Conversion, value: Any) -> bytes:
    try:
        if isinstance(custom, ArrayType):
            return encode_json(to_lists(custom.decode(custom.encode(value))))
        if isinstance(custom, MessageType):
            return encode_json(custom.to_json(value))
        return json_encoder(custom.wire_type)(custom.encode(value))
    except ValueError as error:
        raise PlacedError(str(error)) from error


def _in_model(value: Any) -> Any:
    """Convert a value that pydantic cannot serialize, such as an array, to built-in types."""
    if sort_of(type(value)) == "struct":
        return msgspec.json.decode(json_encoder(type(value))(value))
    custom = next(filter(None, map(custom_of, type(value).__mro__)), None)
    return pack_foreign(value) if custom is None else msgspec.json.decode(_custom_json(custom, value))


def check_representable(declared: Any) -> None:
    """Raise TypeError if a type contains dict keys, a registered class or an array that JSON cannot represent."""
    for part in (
        part for each in (declared, *wire_types(declared)) for part in parts_of(each, OUTSIDE_MODELS)
    ):
        if _has_bool_keys(part):
            raise TypeError(f"the keys of {part} cannot be represented in JSON; use str or int keys")
    _check_custom(declared)


def _check_custom(declared: Any) -> None:
    for part in nested_types(declared) if holds_custom(declared) else ():
        if (custom := custom_of(part)) and custom.json_type is None:
            raise TypeError(f"JSON cannot represent the items of {custom.name}; use another dtype")
        for inner in filter(None, map(custom_of, nested_types(part) if sort_of(part) == "model" else ())):
            if issubclass(inner.cls, str | bytes | int | float) and not is_known_to_pydantic(inner.cls):
                raise TypeError(
                    f"pydantic writes {inner.name} to JSON as its base class; define "
                    "__get_pydantic_core_schema__ instead of registering it, or use a dataclass"
                )


def _check_finite(value: Any) -> None:
    """Raise ValueError if a value contains NaN or infinity. Pydantic models follow their own `ser_json_inf_nan`."""
    pending = [msgspec.to_builtins(value, enc_hook=_unless_model)]
    while pending:
        part = pending.pop()
        if isinstance(part, float) and not math.isfinite(part):
            raise ValueError(_NOT_FINITE)
        if isinstance(part, dict | list | tuple):
            pending += part.values() if isinstance(part, dict) else part


def _unless_model(value: Any) -> Any:
    is_written = isinstance(value, msgspec.Raw) or hasattr(type(value), "__pydantic_serializer__")
    return None if is_written else pack_foreign(value)
