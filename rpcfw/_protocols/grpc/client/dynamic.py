"""Calls methods that are known only by their descriptors, with built-in types in place of message classes.

A message is a dict, an enum value is its name, and an absent field is omitted. The fields of a request are the
parameters of its method, unless the method takes a stream of requests.
"""

import array
import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from google.protobuf import json_format
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.codec import MessageError
from rpcfw._core.codec.limits.protobuf import parser_of
from rpcfw._core.custom_types.message_pools import TypeFinder
from rpcfw._protocols.http.schemas.proto_schema import is_map
from rpcfw._protocols.protobuf import model_fields, well_known
from rpcfw._protocols.protobuf.method import ProtoMethod

_WRAPPED: Final = ("Bool", "Bytes", "Double", "Float", "Int32", "Int64", "String", "UInt32", "UInt64")
WRAPPERS: Final = frozenset(f"google.protobuf.{name}Value" for name in _WRAPPED)
_JSON_TEXT: Final = {
    "google.protobuf.Duration": r"-?\d+(\.\d{1,9})?s",
    "google.protobuf.Timestamp": r".*T.*\.\d{7,9}(Z|[+-]\d\d:\d\d)",  # a datetime has no nanoseconds
    "google.protobuf.FieldMask": ".*",
}
"""The patterns of the strings that protobuf's own JSON parser converts, by message type."""


def _read_duration(message: Any) -> Any:
    """Return a Duration as ISO 8601 text, as native calls do."""
    return msgspec.to_builtins(well_known.read_duration(message))


_TIMES: Final[dict[str, tuple[Any, Any]]] = {
    "google.protobuf.Timestamp": (well_known.write_timestamp, well_known.read_timestamp),
    "google.protobuf.Duration": (well_known.write_duration, _read_duration),
}
"""The writer and the reader of Timestamp and Duration messages."""


class DynamicMethod(ProtoMethod):
    """The client's codec for a `MethodDescriptor`."""

    def __init__(self, descriptor: Any) -> None:
        self.descriptor = descriptor
        self.has_header = False
        self.path = f"/{descriptor.containing_service.full_name}/{descriptor.name}"
        request = GetMessageClass(descriptor.input_type)
        parse = parser_of(descriptor.output_type)
        names = [field.name for field in descriptor.input_type.fields]

        def encode(value: Any, fill: Any) -> bytes:
            message = request()
            try:
                fill(message, value)
                return message.SerializeToString()
            except Exception as error:
                raise MessageError(str(error)) from None

        def decode(data: bytes) -> Any:
            try:
                return _read(parse(data))
            except DecodeError:
                raise MessageError(
                    f"the data is not a valid {descriptor.output_type.full_name} message"
                ) from None

        self.encode_request = lambda arguments: encode(dict(zip(names, arguments, strict=True)), _fill_fields)
        self.encode_item = lambda item: encode(item, _fill)
        self.decode_result = decode

    def decode_error(self, name: str, data: bytes) -> None:
        """Return None, because descriptors do not declare errors."""


def _fill(message: Any, value: Any) -> None:
    """Store a built-in value in an empty message."""
    name = message.DESCRIPTOR.full_name
    # For JSON data, `value == str(value)` only holds for a string.
    is_mask_text = name == "google.protobuf.FieldMask" and value == str(value)
    if name in well_known.UNTYPED:
        fill, _ = well_known.UNTYPED[name]
        fill(message, value)
    elif is_mask_text and "_" in value:
        # Protobuf's JSON parser only accepts camelCase paths, so it would reject a mask such as "user_id,name".
        message.paths.extend(value.split(","))
    elif _is_json_form(name, value):
        message.SetInParent()
        finder: Any = TypeFinder(message.DESCRIPTOR.file.pool)
        json_format.ParseDict(value, message, descriptor_pool=finder)
    elif name in _TIMES:
        write, _ = _TIMES[name]
        _fill_fields(message, write(value))
    else:
        _fill_fields(message, {"value": value} if name in WRAPPERS else value)
        if not name.startswith("google.protobuf."):
            _list_cleared(message, value)


def _is_json_form(name: str, value: Any) -> bool:
    """Return whether a value is a well-known type in protobuf's JSON mapping."""
    if isinstance(value, str):
        return name in _JSON_TEXT and bool(re.fullmatch(_JSON_TEXT[name], value))
    return name == "google.protobuf.Any" and isinstance(value, Mapping) and "@type" in value


def _list_cleared(message: Any, values: Mapping[str, Any]) -> None:
    """List the fields that are explicitly None or empty, in case the server reads the message as a pydantic model."""
    descriptor = message.DESCRIPTOR
    number = model_fields.SET.number
    # The list is sent as an unknown field, whose number must not have another meaning in this message.
    if number in descriptor.fields_by_number or descriptor.extension_ranges:
        return
    for name, value in values.items():
        field = descriptor.fields_by_name[name]
        if value is None:
            is_cleared = field.has_presence
        else:
            is_cleared = field.is_repeated and value is not msgspec.UNSET and not value
        if is_cleared:
            model_fields.add_unknown(message, number, field.number)


def _fill_fields(message: Any, values: Any) -> None:
    fields = message.DESCRIPTOR.fields_by_name
    if not isinstance(values, Mapping):
        raise TypeError(f"expected an object for {message.DESCRIPTOR.name}, got {type(values).__name__}")
    message.SetInParent()
    for name, value in values.items():
        if name not in fields:
            raise ValueError(
                f"{message.DESCRIPTOR.name} has no field {name!r}; its fields are {', '.join(fields)}"
            )
        field = fields[name]
        takes_none = field.message_type and field.message_type.full_name == "google.protobuf.Value"
        if value is msgspec.UNSET or (value is None and not takes_none):
            continue
        if field.containing_oneof and (other := message.WhichOneof(field.containing_oneof.name)):
            raise ValueError(f"{other} and {name} are in the same oneof; pass only one of them")
        try:
            _set(message, field, value)
        except (AttributeError, TypeError, ValueError, json_format.ParseError) as error:
            raise ValueError(f"{name}: {error}") from None


def _set(message: Any, field: Any, value: Any) -> None:
    target = getattr(message, field.name)
    if is_map(field):
        if not isinstance(value, Mapping):
            raise TypeError(f"expected an object, got {type(value).__name__}")
        inner = field.message_type.fields_by_name["value"]
        for key, item in value.items():
            if inner.message_type:
                _fill(target[key], item)
            else:
                target[key] = _scalar(inner, item)
    elif field.is_repeated:
        if not isinstance(value, list | tuple | set | frozenset):
            raise TypeError(f"expected a list, got {type(value).__name__}")
        for item in value:
            if field.message_type:
                _fill(target.add(), item)
            else:
                target.append(_scalar(field, item))
    elif field.message_type:
        _fill(target, value)
    else:
        setattr(message, field.name, _scalar(field, value))


def _scalar(field: Any, value: Any) -> Any:
    # Only text for a number or an enum is converted. Protobuf itself accepts or rejects any other value.
    if not isinstance(value, str) or field.cpp_type in (field.CPPTYPE_STRING, field.CPPTYPE_BOOL):
        return value
    if not field.enum_type:  # protobuf's JSON allows numbers in quotes
        return float(value) if field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE) else int(value)
    known = field.enum_type.values_by_name
    if value not in known:
        raise ValueError(f"invalid value {value!r}; expected one of {', '.join(known)}")
    return known[value].number


def _read(message: Any) -> Any:
    descriptor = message.DESCRIPTOR
    if special := well_known.UNTYPED.get(descriptor.full_name) or _TIMES.get(descriptor.full_name):
        _, read = special
        return read(message)
    values: dict[str, Any] = {}
    present = dict(message.ListFields())
    for field in descriptor.fields:
        if field not in present:
            if not field.has_presence:
                values[field.name] = default_of(field)
        elif is_map(field):
            inner = field.message_type.fields_by_name["value"]
            values[field.name] = {key: _value(inner, item) for key, item in sorted(present[field].items())}
        elif field.is_repeated:
            values[field.name] = [_value(field, item) for item in present[field]]
        else:
            values[field.name] = _value(field, present[field])
    return values.get("value") if descriptor.full_name in WRAPPERS else values


def default_of(field: Any) -> Any:
    """Return the value of a field that is not set."""
    if field.is_repeated:
        return {} if is_map(field) else []
    return None if field.has_presence else _value(field, field.default_value)


def _value(field: Any, value: Any) -> Any:
    if field.message_type:
        return _read(value)
    if field.enum_type and (known := field.enum_type.values_by_number.get(value)):
        return known.name
    # Return the shortest decimal that is the same 32-bit float, such as 0.1 instead of 0.10000000149011612.
    if field.type == field.TYPE_FLOAT:
        # Nine digits identify any 32-bit float. Fewer than six need no test, because "g" drops trailing zeros.
        rounded = (float(f"{value:.{digits}g}") for digits in range(6, 10))
        return next((each for each in rounded if array.array("f", [each])[0] == value), value)
    return value
