"""Converts between Python values and protobuf's well-known types for time and for untyped data."""

import datetime
import math
import re
from typing import Any, Final

import msgspec

_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND: Final = datetime.timedelta(microseconds=1)
_MAX_DURATION_S: Final = 315_576_000_000
_YEARS: Final = re.compile(r"P(\d+)Y(?:(\d+)D)?")
"""pydantic writes 365 days as a year, which msgspec does not accept."""
_MAX_EXACT_INTEGER: Final = 2**53


def write_timestamp(value: Any) -> dict[str, int]:
    """Return the fields of the Timestamp for a datetime or its ISO 8601 text."""
    if type(value) is str:
        value = msgspec.convert(value, datetime.datetime)
    if value.utcoffset() is None:
        raise ValueError(
            "protobuf cannot represent a naive datetime; use `value.replace(tzinfo=datetime.UTC)` if it is in UTC, "
            "or `value.astimezone()` if it is in local time"
        )
    since = value - _EPOCH
    return {"seconds": since.days * 86_400 + since.seconds, "nanos": since.microseconds * 1000}


def read_timestamp(message: Any) -> datetime.datetime:
    """Return a Timestamp as a datetime in UTC, truncated to microseconds."""
    return _EPOCH + datetime.timedelta(0, message.seconds, message.nanos // 1000)


def write_duration(value: Any, *, is_lax: bool = False) -> dict[str, int]:
    """Return the fields of the Duration for a timedelta or its ISO 8601 text, or if `is_lax` for seconds too."""
    if not isinstance(value, datetime.timedelta):
        text = _YEARS.sub(_as_days, value) if type(value) is str else value
        value = msgspec.convert(text, datetime.timedelta, strict=not is_lax)
    total = value // _MICROSECOND
    seconds, microseconds = divmod(abs(total), 1_000_000)
    if seconds > _MAX_DURATION_S:
        raise ValueError("protobuf cannot represent a duration of more than 10,000 years")
    sign = -1 if total < 0 else 1
    return {"seconds": sign * seconds, "nanos": sign * microseconds * 1000}


def _as_days(found: re.Match[str]) -> str:
    return f"P{int(found[1]) * 365 + int(found[2] or 0)}D"


def read_duration(message: Any) -> datetime.timedelta:
    """Return a Duration as a timedelta, truncated to microseconds."""
    # The nanoseconds can be negative, and `//` would round them away from zero.
    return datetime.timedelta(0, message.seconds, int(message.nanos / 1000))


def fill_value(message: Any, value: Any) -> None:
    """Store JSON-like data in a Value."""
    if value is None:
        message.null_value = 0
    elif isinstance(value, bool):
        message.bool_value = value
    elif isinstance(value, str):
        message.string_value = value
    elif isinstance(value, int) and abs(value) > _MAX_EXACT_INTEGER:
        raise ValueError("protobuf cannot represent an untyped integer above 2**53; declare it as int")
    elif isinstance(value, int | float):
        message.number_value = value
    elif isinstance(value, datetime.datetime) and value.tzinfo is None:
        # This matches the native protocol, where an untyped naive datetime also arrives as text. An aware one keeps its
        # type there, which a Value cannot do, so it is rejected below.
        message.string_value = value.isoformat()
    elif isinstance(value, dict):
        fill_struct(message.struct_value, value)
    elif isinstance(value, list | tuple):
        fill_list(message.list_value, value)
    else:
        raise TypeError(
            f"protobuf cannot represent an untyped {type(value).__name__} value; declare its type"
        )


def fill_struct(message: Any, value: dict[Any, Any]) -> None:
    """Store a dict in a Struct."""
    # Mark the Struct as present. Otherwise, an empty dict would leave its Value unset, and be read as None.
    message.SetInParent()
    for key, part in value.items():
        if not isinstance(key, str):
            raise TypeError(
                f"the keys of an untyped dict must be strings in protobuf, got {type(key).__name__}"
            )
        fill_value(message.fields[key], part)


def fill_list(message: Any, value: list[Any] | tuple[Any, ...]) -> None:
    """Store a list in a ListValue."""
    if not isinstance(value, list | tuple):
        raise TypeError(f"expected a list, got {type(value).__name__}")
    message.SetInParent()
    for part in value:
        fill_value(message.values.add(), part)


def read_value(message: Any) -> Any:
    """Return the data in a Value. Whole numbers become integers."""
    kind = message.WhichOneof("kind")
    if kind is None or kind == "null_value":
        return None
    value = getattr(message, kind)
    if kind == "number_value":
        is_whole = value.is_integer() and abs(value) <= _MAX_EXACT_INTEGER
        # -0.0 stays a float, because an integer would lose its sign.
        return int(value) if is_whole and (value or math.copysign(1, value) > 0) else value
    if kind == "struct_value":
        return read_struct(value)
    return read_list(value) if kind == "list_value" else value


def read_struct(message: Any) -> dict[str, Any]:
    """Return the data in a Struct."""
    fields = message.fields
    return {key: read_value(fields[key]) for key in fields}


def read_list(message: Any) -> list[Any]:
    """Return the data in a ListValue."""
    return list(map(read_value, message.values))


UNTYPED: Final[dict[str, tuple[Any, Any]]] = {
    "google.protobuf.Value": (fill_value, read_value),
    "google.protobuf.Struct": (fill_struct, read_struct),
    "google.protobuf.ListValue": (fill_list, read_list),
}
"""The functions that fill and read each untyped message."""
