"""Writes JSON requests and reads JSON responses as the manual describes them, without rpcfw."""

from __future__ import annotations

import base64
import enum
import json
import math
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic

from tests.values.shapes import MODELS, RECORDS, UNIONS

PARSERS = {
    "Decimal": Decimal,
    "UUID": UUID,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "datetime": datetime.fromisoformat,
    "timedelta": pydantic.TypeAdapter(timedelta).validate_python,
    "SecretStr": pydantic.SecretStr,
    "HttpUrl": pydantic.HttpUrl,
    "Base64Bytes": base64.b64decode,
}


class NotJsonError(Exception):
    """JSON has no notation for a value, so no request can contain it."""


def layout(place, *, is_request):
    """Return the JSON array or object for a record or collection, with a `Place` for each part."""
    shape, children = place.shape, [*place.children().values()]
    if shape.kind == "dict":
        keys = [_write_key(place._replace(shape=shape.items[0], value=key)) for key in place.value]
        return dict(zip(keys, children, strict=True))
    if shape.kind in ("optional", "hooked", "root model", *UNIONS):
        return children[0] if children else None
    tag = {"type": shape.name} if "tag=True" in shape.options else {}
    if shape.kind not in RECORDS or shape.kind == "named tuple" or "array_like=True" in shape.options:
        return [*tag.values(), *children]
    members = tag | ({"computed": 42} if "computed" in shape.options and not is_request else {})
    for child in children:
        if child.field is None:
            members[child.path.rpartition(".")[2]] = child
        elif not is_request:
            members[child.field.written_as] = child
        elif shape.kind not in MODELS or child.field.name in place.value.model_fields_set:
            members[child.field.read_as] = child
    return members


def _write_key(place):
    if place.value is None:
        return "None"  # as pydantic writes it
    if place.shape.kind == "key union":
        place = place._replace(shape=place.shape.member_for(place.value))
    key = write_leaf(place)
    return key if type(key) is str else json.dumps(key)


def write_request(place, rng=None):
    """Return JSON for a value. If given, `rng` selects among equivalent notations, such as 2 and 2.0."""

    def write(part):
        if isinstance(part, dict):
            return {key: write(item) for key, item in part.items() if not may_omit(item)}
        if isinstance(part, list):
            return [*map(write, part)]
        if not hasattr(part, "shape"):
            return part
        if not part.shape.is_leaf:
            return write(layout(part, is_request=True))
        if rng and not part.is_exact and rng.random() < 0.3:
            if part.shape.kind == "int" and abs(part.value) < 2**53:
                return float(part.value)
            if part.shape.kind == "Decimal" and math.isfinite(part.value):
                return msgspec.Raw(str(part.value))
            if part.shape.kind in ("time", "datetime"):  # other languages have more digits
                return write_leaf(part).replace(".999999", ".9999999")
        return write_leaf(part)

    def may_omit(part):
        is_default = getattr(part, "field", None) and repr(part.value) == part.field.default_repr
        is_plain = is_default and not (part.in_model or part.shape.contains(*RECORDS))
        return rng and is_plain and rng.random() < 0.5

    return msgspec.json.encode(write(place))


def write_leaf(place):
    kind, value = place.shape.kind, place.value
    if (kind == "float" and not math.isfinite(value)) or (kind == "Any" and isinstance(value, bytes)):
        raise NotJsonError
    if kind == "bytes" and place.in_model:
        if not value.isascii():
            raise NotJsonError
        return value.decode()
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if kind == "timedelta":
        size = abs(value)
        return f"{'-' * (value != size)}P{size.days}DT{size.seconds}.{size.microseconds:06}S"
    if kind in ("date", "time", "datetime"):
        return value.isoformat()
    if kind == "SecretStr":
        return value.get_secret_value()
    return str(value) if kind in PARSERS else value.value if isinstance(value, enum.Enum) else value


def read_leaf(place, data):
    """Return the Python value for a leaf of a response, or `data` itself if it has the wrong notation."""
    kind = place.shape.kind
    try:
        if kind == "bytes":
            return data.encode() if place.in_model else base64.b64decode(data)
        if isinstance(place.value, enum.Enum):
            return type(place.value)(data)
        if kind == "float" and type(data) is int:
            return float(data)
        return PARSERS[kind](data) if kind in PARSERS and type(data) is str else data
    except ValueError, TypeError, AttributeError, ArithmeticError:
        return data
