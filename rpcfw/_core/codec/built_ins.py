"""Converts values such as numpy scalars and `str` subclasses to the equivalent built-in types."""

# They are sent as the built-in type, because a field declared as `str` should accept any kind of string. Message
# classes are handled elsewhere, because only the declared type determines which of their fields can be sent.

from __future__ import annotations

import datetime
import decimal
import functools
import numbers
from collections.abc import Callable, Collection, Mapping, Sequence, Set, ValuesView
from typing import Any


def _datetime(value: Any) -> Any:
    return _TIMES["datetime"].combine(value, value.timetz())


def _date(value: Any) -> Any:
    return _TIMES["date"](value.year, value.month, value.day)


def _time(value: Any) -> Any:
    return _TIMES["time"](
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
    )


def _timedelta(value: Any) -> Any:
    return _TIMES["timedelta"](value.days, value.seconds, value.microseconds)


def _from_array_library(value: Any) -> Any:
    if value.dtype.kind in "mM":  # tolist() would return an int for nanosecond precision
        value = value.astype(value.dtype.str[:3] + "[us]")
    return value.tolist()


_TIMES: dict[str, Any] = {
    "datetime": datetime.datetime,
    "date": datetime.date,
    "time": datetime.time,
    "timedelta": datetime.timedelta,
}
"""The original `datetime` classes, saved because libraries that freeze time in tests patch the `datetime` module."""

_CONVERTERS: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (str, str.__str__),
    (int, int.__int__),
    (float, float.__float__),
    (bytes, lambda value: bytes(memoryview(value))),
    (_TIMES["datetime"], _datetime),  # before date, its base class
    (_TIMES["date"], _date),
    (_TIMES["time"], _time),
    (_TIMES["timedelta"], _timedelta),
    (decimal.Decimal, decimal.Decimal),
    (numbers.Integral, int),
    (numbers.Real, float),
    (Mapping, dict),
    (Sequence, list),
    (Set, list),
    (ValuesView, list),
)


@functools.lru_cache(maxsize=4096)
def converter_of(cls: type) -> Callable[[Any], Any] | None:
    """Return the function that converts instances of a class to a built-in type, or None."""
    # before float, which may be the base of a numpy scalar
    if hasattr(cls, "dtype") and hasattr(cls, "tolist"):
        return _from_array_library
    if hasattr(cls, "casefold") and hasattr(cls, "encode") and not issubclass(cls, str):
        return str  # lazy strings have the methods of str
    for base, convert in _CONVERTERS:
        if issubclass(cls, base):
            return convert
    return None


def items_of(value: Any) -> Collection[Any] | None:
    """Return the items of a value that is sent as an array, or None for any other value."""
    if isinstance(value, list | tuple | set | frozenset):
        return value
    convert = (
        None
        if isinstance(value, str | bytes | bytearray | memoryview | Mapping)
        else converter_of(value.__class__)
    )
    items = convert(value) if convert else None
    return items if isinstance(items, list) else None
