"""Converts built-in data in protobuf's JSON mapping to a message.

`json_format` inspects a message's descriptor again for every value, which takes seconds for a large request. This
module converts the values that `json_format` accepts, and passes the others to it for an error message. Protobuf is
optional, so the functions import it.
"""

import contextlib
import datetime
import functools
import math
import re
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final

from rpcfw._core.custom_types.base64_text import decode_base64
from rpcfw._core.custom_types.messages import (
    FLOAT_TEXT,
    JSON_TYPES,
    TEXT_FORMATS,
    FieldError,
    MessageType,
    all_fields,
    check_oneofs,
    json_name,
    known_value,
    message_type,
    oneofs_of,
    packed_type,
)

Read = Callable[[Any], Any]
"""Converts a value to an argument of a message's constructor. For a message, that is an instance or a dict."""

_SMALL_DOCUMENT: Final = 10_000
"""`json_format` parses an invalid document of up to this many values again, because its error has the full path."""
_SMALL_PART: Final = 100
"""An invalid part of up to this many values is passed to `json_format` for its error message."""
# `_is_small` counts this many characters of a string as one value, because long text is slow to parse too.
_CHARACTERS_PER_VALUE: Final = 16
_MAX_FLOAT32: Final = 2.0**128 - 2.0**104
_ROUNDS_TO_INFINITY: Final = 2.0**128 - 2.0**103
"""The smallest number that is too large for a 32-bit float."""
_TIMESTAMP: Final = re.compile(
    r"(\d{4})-(\d\d?)-(\d\d?)T(\d\d?):(\d\d?):(\d\d?)(?:\.(\d{0,9}))?(?:Z|([-+])([01]?\d|2[0-3]):([0-5]\d))",
    re.ASCII,
)
_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_TIMESTAMP_SECONDS: Final = range(-62_135_596_800, 253_402_300_800)
"""The years 1 to 9999, which are the range of a protobuf `Timestamp`."""
_NULLS: Final = {"google.protobuf.Value": {"null_value": 0}, "google.protobuf.NullValue": 0}
"""The types for which null is a value. In other fields, it means that the field is absent."""


class UncommonError(Exception):
    """Raised for a value that `json_format` must convert or reject."""


def read_message(custom: MessageType, data: Any) -> Any:
    """Return the message for built-in data, ignoring unknown fields. Raises ValueError."""
    try:
        # True is `is_strict`: unknown enum names are rejected.
        message = _message(custom.descriptor, reader_of(custom.descriptor, True)(data))
    except Exception as error:
        # Fall back to `json_format` if the data may still be valid, or is small enough to parse again for its error.
        if not (isinstance(error, UncommonError) or _is_small(data, _SMALL_DOCUMENT)):
            raise ValueError(f"invalid {custom.name}: {error!s:.300}") from None
        message = custom.from_json(data)
    try:
        custom.cls.FromString(message.SerializePartialToString())  # enforces protobuf's limit on the depth
    except Exception as error:
        raise ValueError(f"invalid {custom.name}: {error!s:.300}") from None
    return custom.checked(message)


def parsed(descriptor: Any, data: Any, is_strict: bool) -> Any:
    """Convert data with `json_format`. Unless `is_strict`, unknown enum names are ignored."""
    return message_type(_class_of(descriptor)).part_from_json(data, ignores_enums=not is_strict)


@functools.lru_cache(maxsize=4096)
def reader_of(descriptor: Any, is_strict: bool) -> Read:
    """Return the function that converts the JSON of a message. Unless `is_strict`, unknown enum names are ignored."""
    name = descriptor.full_name.removeprefix("google.protobuf.")
    cls = _class_of(descriptor)
    if descriptor.full_name not in JSON_TYPES:
        return _object_reader(descriptor, is_strict)
    if descriptor.file.name == "google/protobuf/wrappers.proto":
        read = _value_reader(descriptor.fields[0], is_strict)
        return lambda value: {"value": read(value)}
    if name == "ListValue":
        read_item = reader_of(descriptor.fields[0].message_type, is_strict)
        return lambda value: (
            read_item(value).list_value if type(value) is list else _mistyped(value, "a list")
        )
    if name == "Value":
        # Protobuf has no converter for a single `Value`, so convert a `Struct` with one entry, and take that out.
        read_parent = reader_of(descriptor.fields_by_name["struct_value"].message_type, is_strict)
        return lambda value: read_parent({"": value}).fields[""]
    if name == "Any":
        return _any_reader(descriptor, is_strict)
    readers = {"Struct": _struct, "Timestamp": _timestamp, "Duration": _time, "FieldMask": _field_mask}
    return functools.partial(readers[name], cls)


@functools.lru_cache(maxsize=4096)
def _class_of(descriptor: Any) -> Any:
    from google.protobuf.message_factory import GetMessageClass

    return GetMessageClass(descriptor)


def _message(descriptor: Any, value: Any) -> Any:
    return _class_of(descriptor)(**value) if type(value) is dict else value


def _object_reader(descriptor: Any, is_strict: bool) -> Read:
    declared = all_fields(descriptor)
    extensions = {json_name(field): field for field in declared if field.is_extension}
    # For each key in JSON, the name of the field and the function that converts its value.
    steps = {_key_of(field): (_key_of(field), _field_reader(field, is_strict)) for field in declared}
    steps |= {field.json_name: steps[field.name] for field in descriptor.fields}
    oneofs = oneofs_of(descriptor.fields)
    nulls = {
        _key_of(field): _NULLS[kind.full_name]
        for field in declared
        if (kind := field.message_type or field.enum_type) and kind.full_name in _NULLS
        if not field.is_repeated
    }

    def read(entries: Any) -> Any:
        if type(entries) is not dict:
            raise UncommonError
        fields, for_json_format = {}, {}
        for key, value in entries.items():
            if not (step := steps.get(key)):
                continue
            name, read_field = step
            try:
                converted = nulls.get(name) if value is None else read_field(value)
                if converted is not None:
                    fields[name] = converted
            except UncommonError:
                for_json_format[key] = value
            except Exception as error:
                raise FieldError(key, error) from None
        if for_json_format:
            fields |= {
                _key_of(field): value
                for field, value in parsed(descriptor, for_json_format, is_strict).ListFields()
            }
        if oneofs:
            check_oneofs(oneofs, fields)
        if extensions and (given := {extensions[key]: fields.pop(key) for key in extensions.keys() & fields}):
            return _extended(_message(descriptor, fields), given)
        return fields

    return read


def _key_of(field: Any) -> str:
    return json_name(field) if field.is_extension else str(field.name)


def _extended(message: Any, extensions: dict[Any, Any]) -> Any:
    """Set the extensions of a message, which its constructor does not accept, and return the message."""
    for field, value in extensions.items():
        if field.is_repeated:
            message.Extensions[field].extend([_message(field.message_type, item) for item in value])
        elif field.message_type:
            message.Extensions[field].SetInParent()
            message.Extensions[field].MergeFrom(_message(field.message_type, value))
        else:
            message.Extensions[field] = value
    return message


def _field_reader(field: Any, is_strict: bool) -> Read:
    if field.message_type and field.message_type.GetOptions().map_entry:
        return _map_reader(field, is_strict)
    read = _value_reader(field, is_strict)
    if not field.is_repeated:
        return read

    def read_list(items: Any) -> Any:
        if type(items) is not list:
            return _mistyped(items, "a list")
        if _is_vector(field, items):
            return items
        values = list[Any]()
        for item in items:
            try:
                if (value := read(item)) is not None:
                    values.append(value)
            except UncommonError:
                values += _parsed_field(field, [item], is_strict)
        return values

    return read_list


def _map_reader(field: Any, is_strict: bool) -> Read:
    key_field, value_field = field.message_type.fields
    read_key, read = _value_reader(key_field, is_strict), _value_reader(value_field, is_strict)
    if key_field.type == key_field.TYPE_BOOL:
        read_key = _bool_key
    elif read_key is _integer:
        # Text such as "1e18" may lose digits as a float, so it is normally rejected for an integer. The fallback to
        # `json_format` does not apply that check to the keys of a map. Accept these keys here too, so that both paths
        # agree.
        read_key = functools.partial(_integer, may_round=True)

    def read_map(entries: Any) -> Any:
        if type(entries) is not dict:
            return _mistyped(entries, "an object")
        values = dict[Any, Any]()
        for key, item in entries.items():
            try:
                name, value = read_key(key), read(item)
                if value is not None:
                    values[name] = value
            except UncommonError:
                # `_object_reader` passes a small map to `json_format` as a whole. That is too slow for a large one.
                if _is_small(entries, _SMALL_PART):
                    raise
                values.update(_parsed_field(field, {key: item}, is_strict))
        return values

    return read_map


def _parsed_field(field: Any, value: Any, is_strict: bool) -> Any:
    message = parsed(field.containing_type, {_key_of(field): value}, is_strict)
    return message.Extensions[field] if field.is_extension else getattr(message, field.name)


def _is_vector(field: Any, items: list[Any]) -> bool:
    """Return whether a list has only numbers that need no conversion."""
    if field.cpp_type in (field.CPPTYPE_FLOAT, field.CPPTYPE_DOUBLE):
        with contextlib.suppress(OverflowError):
            # One sum bounds every item, and also fails the test if an item is NaN or infinite.
            return {*map(type, items)} <= {int, float} and sum(map(abs, items)) <= _MAX_FLOAT32
    # The four integer types have the lowest numbers, up to `CPPTYPE_UINT64`.
    return field.cpp_type <= field.CPPTYPE_UINT64 and {*map(type, items)} == {int}


def _value_reader(field: Any, is_strict: bool) -> Read:
    if inner := field.message_type:
        return lambda value: reader_of(inner, is_strict)(value)  # noqa: PLW0108  # it may be recursive
    if field.enum_type:
        return _enum_reader(field, is_strict)
    if field.cpp_type <= field.CPPTYPE_UINT64:  # any integer type
        return _integer
    if field.type in (field.TYPE_DOUBLE, field.TYPE_FLOAT):
        return _float_reader(field)
    if field.type == field.TYPE_BYTES:
        return _bytes
    cls = str if field.type == field.TYPE_STRING else bool
    return lambda value: value if type(value) is cls else _uncommon()


def _enum_reader(field: Any, is_strict: bool) -> Read:
    """Return a function that converts a name or a number. It returns None for an unknown name that is ignored."""
    members, is_closed = field.enum_type.values, field.enum_type.is_closed
    # An option in the .proto file can give an enum value another name in JSON.
    numbers = {
        option.string: each.number
        for each in members
        for extension, option in each.GetOptions().ListFields()
        if extension.full_name == "pb.enumvalue.json" and option.HasField("string")
    }
    numbers |= {key: each.number for each in members for key in (each.name, each.number)}
    # An open enum also accepts any 32-bit number that it does not declare.
    open_range = range(0) if is_closed else range(-(2**31), 2**31)

    def read(value: Any) -> Any:
        if type(value) not in (str, int, float):
            value = _from_bool(field, value)
        if value in numbers:
            return numbers[value]
        if type(value) is str and value.isidentifier():
            return _uncommon() if is_strict else None
        # Reject a number such as 1.5, which `int` would truncate.
        if type(value) is not int and not (type(value) is str and value.isdecimal()):
            _valid_or_uncommon(field, value)
        try:
            number = int(value)
        except ValueError:
            str(value).encode()  # an unpaired surrogate is an error, even in an unknown name
            return _uncommon() if is_strict else None
        return number if number in numbers or number in open_range else _uncommon()

    return read


def _float_reader(field: Any) -> Read:
    largest = sys.float_info.max if field.type == field.TYPE_DOUBLE else _MAX_FLOAT32

    def read(value: Any) -> Any:
        if type(value) not in (float, int, str):
            value = _from_bool(field, value)
        try:
            number = float(value)
        except ValueError, OverflowError:
            raise UncommonError from None
        if abs(number) <= largest:
            return number
        # For a 32-bit field, a number just above the maximum, such as 3.4028235e38, rounds to the maximum.
        if abs(number) < _ROUNDS_TO_INFINITY:
            return math.copysign(largest, number)
        # `json_format` rejects the spelling "nan", and NaN or Infinity without quotes.
        if value == "nan" or (type(value) is float and not math.isfinite(value)):
            raise UncommonError
        if type(value) is str and value.rstrip()[-1].isalpha():  # a spelling of NaN or Infinity
            return number
        return float(_valid_or_uncommon(field, value))

    return read


def _from_bool(field: Any, value: Any) -> int:
    """Return a boolean as a number, with a warning, as `json_format` does."""
    if type(value) is not bool:
        raise UncommonError
    problem = f"a future version of protobuf will reject a boolean for {field.full_name}; send a number"
    warnings.warn(problem, FutureWarning, stacklevel=1)
    return int(value)


def _valid_or_uncommon(field: Any, value: Any) -> Any:
    try:
        return known_value(field, value)
    except ValueError:
        raise UncommonError from None


def _integer(value: Any, *, may_round: bool = False) -> Any:
    """Convert a number or its text to an integer.

    From 2**53 on, a float is not exact. Text such as "1e18" is then only accepted if `may_round` is true.
    """
    if type(value) is int:
        return value
    if type(value) is str and value.removeprefix("-").isdecimal():
        return int(value)
    # `float` ignores surrounding spaces, but `json_format` rejects them.
    if type(value) is not float and (type(value) is not str or " " in value):
        raise UncommonError
    try:
        number = float(value)
    except ValueError:
        raise UncommonError from None
    if not number.is_integer():
        raise UncommonError
    if abs(number) < 2**53:
        return int(number)
    if type(value) is float or (FLOAT_TEXT.fullmatch(str(value)) and not may_round):
        raise UncommonError
    # `int` is exact for text such as "+9007199254740993", but cannot parse "1e18".
    try:
        return int(value)
    except ValueError:
        return int(number)


def _bool_key(key: Any) -> Any:
    return key == "true" if key in ("true", "false") else _uncommon()


def _bytes(value: Any) -> Any:
    if type(value) is not str or not TEXT_FORMATS["google.protobuf.BytesValue"].pattern.fullmatch(value):
        raise UncommonError
    return decode_base64(value.replace("\r", "").replace("\n", ""))


def _any_reader(descriptor: Any, is_strict: bool) -> Read:
    type_of = functools.lru_cache(maxsize=256)(functools.partial(packed_type, descriptor))

    def read(value: Any) -> Any:
        if type(value) is not dict:
            raise UncommonError
        if not value:
            return {}
        try:
            # Only the end of the URL names the type, so the cache key omits the prefix.
            inner = type_of(value["@type"].rpartition("/")[2])
            content = value["value"] if inner.full_name in JSON_TYPES else value
            message = _message(inner, reader_of(inner, is_strict)(content))
            # Map entries are sorted, so that equal JSON has the same digest in every process.
            return {"type_url": value["@type"], "value": message.SerializeToString(deterministic=True)}
        except KeyError as error:
            return _rejected(value, f"cannot find {error} for an Any")
        except Exception as error:
            return _rejected(value, str(error) or "the content of an Any is invalid")

    return read


def _struct(cls: Any, value: Any) -> Any:
    message = cls()
    message.update(value if type(value) is dict else _uncommon())
    return message


def _time(cls: Any, value: Any) -> Any:
    if type(value) is not str or not TEXT_FORMATS[cls.DESCRIPTOR.full_name].pattern.fullmatch(value):
        raise UncommonError
    message = cls()
    message.FromJsonString(value)
    return message


def _timestamp(cls: Any, value: Any) -> Any:
    """Convert a timestamp without `strptime`, which is slow. `_time` reports the invalid ones."""
    if type(value) is not str or not (match := _TIMESTAMP.fullmatch(value)):
        return _time(cls, value)
    year, month, day, hour, minute, second = map(int, match.group(1, 2, 3, 4, 5, 6))
    fraction, sign, hours, minutes = match.group(7, 8, 9, 10)
    try:
        moment = datetime.datetime(year, month, day, hour, minute, second, 0, datetime.UTC)
    except ValueError:
        return _time(cls, value)
    offset = int(sign + hours) * 3600 + int(sign + minutes) * 60 if sign else 0
    seconds = int((moment - _EPOCH).total_seconds()) - offset
    if seconds not in _TIMESTAMP_SECONDS:
        return _time(cls, value)
    return {"seconds": seconds, "nanos": int(fraction.ljust(9, "0")) if fraction else 0}


def _field_mask(cls: Any, value: Any) -> Any:
    if type(value) is not str or "_" in value:
        return _rejected(value, 'a FieldMask must be a string without "_"')
    return {"paths": _snake_case(value).split(",") if value else []}


def _snake_case(text: str) -> str:
    if text.islower():
        return text
    capitals = {each: f"_{each.lower()}" for each in set(text) if each.isupper()}
    if not text.isascii():
        return text.translate(str.maketrans(capitals))
    for capital, replacement in capitals.items():  # with so few letters, this is faster than `translate`
        text = text.replace(capital, replacement)
    return text


def _mistyped(value: Any, expected: str) -> Any:
    return _rejected(value, f"expected {expected}, got {type(value).__name__}")


def _rejected(value: Any, problem: str) -> Any:
    """Leave an invalid value to `json_format`, unless that would be slow."""
    raise UncommonError if _is_small(value, _SMALL_PART) else ValueError(problem)


def _is_small(data: Any, most_values: int) -> bool:
    pending = [data]
    while pending:
        value = pending.pop()
        if type(value) is str:
            most_values -= len(value) // _CHARACTERS_PER_VALUE
        elif type(value) in (list, dict):
            most_values -= len(value)
            if most_values >= 0:
                pending += value.values() if type(value) is dict else value
        if most_values < 0:
            return False
    return True


def _uncommon() -> Any:
    raise UncommonError
