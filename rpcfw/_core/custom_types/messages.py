"""Converts the message classes of ``_pb2`` modules to and from protobuf's binary format and its JSON.

Importing this module does not import protobuf. A program that annotates a message class has already imported it.
"""

import array
import contextlib
import functools
import importlib
import math
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from rpcfw._core.custom_types.message_pools import TypeFinder

JSON_TYPES: Final[dict[str, Any]] = {
    f"google.protobuf.{name}": json_type
    for json_type, names in (
        (str, "Timestamp Duration FieldMask StringValue BytesValue Int64Value UInt64Value"),
        (int, "Int32Value UInt32Value"),
        (float, "FloatValue DoubleValue"),
        (bool, "BoolValue"),
        (dict[str, Any], "Struct Any"),
        (list[Any], "ListValue"),
        (Any, "Value"),
    )
    for name in names.split()
}
"""The messages whose JSON is not an object with their fields."""
_ANY: Final = "google.protobuf.Any"


class TextFormat(NamedTuple):
    """The valid text for a type, as a pattern and as a description for error messages."""

    pattern: re.Pattern[str]
    description: str


TEXT_FORMATS: Final = {
    "google.protobuf.BytesValue": TextFormat(re.compile(r"[\w+/\r\n-]*+[=\r\n]*", re.ASCII), "valid base64"),
    "google.protobuf.Duration": TextFormat(
        re.compile(r"[-+]?\d+(\.\d*)?s", re.ASCII), "a duration such as 1.5s"
    ),
    "google.protobuf.Timestamp": TextFormat(
        re.compile(r"[-\d]+T[\d:.]+(Z|[-+]([01]?\d|2[0-3]):[0-5]\d)", re.ASCII),
        "a timestamp with a time zone, such as 2030-01-02T03:04:05Z",
    ),
}
"""The types whose invalid text `json_format` would misread."""
# Any number a little below the largest 32-bit float, about 3.4e38, would do. Smaller numbers need no range check.
_NEAR_MAX_FLOAT32: Final = 3e38
FLOAT_TEXT: Final = re.compile(r"-?\d++[.eE][-+.eE\d]*")
_ENUM_NUMBER: Final = r"\s*+[-+]?\d++(_\d++)*+(\.0)?\s*"


class FieldError(ValueError):
    """A value cannot be converted. `path` locates it in the message."""

    def __init__(self, name: str, error: Exception | str) -> None:
        self.path: str = f"{name}.{error.path}" if isinstance(error, FieldError) else name
        self.problem: str = error.problem if isinstance(error, FieldError) else str(error)
        super().__init__(f"{self.path}: {self.problem}")


class MessageType:
    """The conversions of a protobuf message class. The methods raise ValueError."""

    wire_type: Any = bytes

    def __init__(self, cls: Any) -> None:
        self.cls, self.descriptor = cls, cls.DESCRIPTOR
        self.name: str = self.descriptor.full_name
        self.json_type = JSON_TYPES.get(self.name, dict[str, Any])
        self._format = importlib.import_module("google.protobuf.json_format")
        self._types = TypeFinder(self.descriptor.file.pool)
        self._has_required = any(field.is_required for field in nested_fields(self.descriptor))

    def checked(self, value: Any) -> Any:
        """Return a value if it is a message of this class that has all of its required fields."""
        if type(value) is not self.cls:
            found = f"{type(value).__module__}.{type(value).__name__}".removeprefix("builtins.")
            raise ValueError(f"expected the protobuf message {self.name}, got {found}")
        if self._has_required and (missing := self.cls.FindInitializationErrors(value)):
            raise ValueError(f"{self.name} lacks the required field {missing[0]}")
        return value

    def encode(self, value: Any) -> Any:
        """Serialize a message. Map entries are sorted, so that equal arguments have the same digest."""
        return self.cls.SerializePartialToString(self.checked(value), deterministic=True)

    def decode(self, wire: bytes) -> Any:
        """Parse a message."""
        try:
            message = self.cls.FromString(wire)
        except Exception:
            raise ValueError(f"the data is not a valid {self.name} message") from None
        return self.checked(message)

    def to_json(self, value: Any) -> Any:
        """Return a message as built-in data in protobuf's JSON mapping."""
        self.checked(value)
        try:
            return self._format.MessageToDict(value, descriptor_pool=self._types)
        except Exception as error:
            raise ValueError(f"cannot convert {self.name} to JSON: {error}") from None

    def from_json(self, data: Any, *, ignores_unknown: bool = True) -> Any:
        """Return the message for built-in data in protobuf's JSON mapping."""
        return self.checked(self.part_from_json(data, ignores_unknown=ignores_unknown))

    def part_from_json(self, data: Any, *, ignores_unknown: bool = True, ignores_enums: bool = False) -> Any:
        """Like `from_json`, but required fields can be missing. `ignores_enums` skips unknown enum names."""
        try:
            # This also rejects the values that `json_format` would misread, so it runs even if its result is unused.
            known = _without_unknown(self.descriptor, data)
            message = self._format.ParseDict(
                known if ignores_unknown else data, self.cls(), ignores_enums, self._types
            )
            _sort_packed(message)
        except Exception as error:
            raise ValueError(f"invalid {self.name}: {error!s:.300}") from None
        return message


message_type: Callable[[Any], MessageType] = functools.lru_cache(maxsize=4096)(MessageType)


def is_message(cls: Any) -> bool:
    """Return whether a class is a concrete protobuf message class."""
    base = getattr(sys.modules.get("google.protobuf.message"), "Message", ())
    return issubclass(cls, base) and getattr(cls, "DESCRIPTOR", None) is not None


def all_fields(descriptor: Any) -> list[Any]:
    """Return the fields of a message, and the extensions that have been imported."""
    extensions = descriptor.file.pool.FindAllExtensions(descriptor) if descriptor.extension_ranges else ()
    return [*descriptor.fields, *sorted(extensions, key=lambda field: field.number)]


def nested_fields(descriptor: Any) -> set[Any]:
    """Return the fields and extensions of a message and of all messages in it."""
    fields, pending = set[Any](), [descriptor]
    while pending:
        found = set(all_fields(pending.pop())) - fields
        fields |= found
        pending += [field.message_type for field in found if field.message_type]
    return fields


def files_of(descriptors: Iterable[Any], *extra_files: Any) -> dict[str, bytes]:
    """Return the serialized files that define some messages and their extensions. Each follows its imports."""
    files: dict[str, bytes] = {}

    def add(file: Any) -> None:
        if file.name not in files:
            for each in file.dependencies:
                add(each)
            files[file.name] = file.serialized_pb

    for descriptor in descriptors:
        for part in sorted([descriptor, *nested_fields(descriptor)], key=lambda each: each.full_name):
            add(part.file)
    for extra_file in extra_files:
        add(extra_file)
    return files


def oneofs_of(fields: Sequence[Any]) -> list[list[str]]:
    """Return the names of the fields in each oneof that has several."""
    groups = {field.containing_oneof for field in fields} - {None}
    return [[field.name for field in group.fields] for group in groups if len(group.fields) > 1]


def check_oneofs(oneofs: list[list[str]], values: dict[str, Any]) -> None:
    """Raise FieldError if two fields of one oneof have a value."""
    for group in oneofs:
        chosen = None
        for name in group:
            if values.get(name) is not None:
                if chosen:
                    raise FieldError(chosen, f"only one field of a oneof can be set, but {name} is also set")
                chosen = name


def json_name(field: Any) -> str:
    """Return the key of a field or an extension in JSON."""
    return f"[{field.full_name}]" if field.is_extension else str(field.json_name)


@functools.lru_cache(maxsize=4096)
def _fields_by_key(descriptor: Any) -> dict[str, Any]:
    return dict(descriptor.fields_by_name) | {json_name(field): field for field in all_fields(descriptor)}


def _without_unknown(descriptor: Any, data: Any) -> Any:
    """Return JSON without unknown fields. `descriptor` is None for a scalar, which is returned unchanged.

    Protobuf's `ignore_unknown_fields` is no substitute, because it also ignores invalid enums and messages.
    """
    if descriptor and descriptor.file.name == "google/protobuf/wrappers.proto":
        return known_value(descriptor.fields[0], data)
    if descriptor and descriptor.full_name == _ANY and type(data) is dict:
        with contextlib.suppress(KeyError):  # `json_format` reports an unknown type
            inner = packed_type(descriptor, str(data["@type"]))
            _check_text("value", inner.full_name, data.get("value"))
            content = (
                {"value": _without_unknown(inner, data["value"])}
                if inner.full_name in JSON_TYPES
                else _without_unknown(inner, data)
            )
            return {**content, "@type": data["@type"]}
    if descriptor is None or descriptor.full_name in JSON_TYPES:
        return data
    if type(data) is not dict:
        raise ValueError(f"expected an object for {descriptor.name}, got {type(data).__name__}")
    if descriptor.GetOptions().map_entry:
        return {key: known_value(descriptor.fields[1], value) for key, value in data.items()}
    fields, known = _fields_by_key(descriptor), dict[str, Any]()
    for key, value in data.items():
        if not (field := fields.get(key)):
            continue
        if field.is_repeated and type(value) is list:
            known[key] = [known_value(field, item) for item in value]
        else:
            known[key] = None if value is None else known_value(field, value)
    return known


def _in_range(field: Any, value: Any) -> Any:
    """Return the value to pass to `json_format` for a float field. Raises ValueError if it is out of range.

    `json_format` would read "1e999" as infinity. It would also reject 3.4028235e38, the usual spelling of the largest
    32-bit float, so a number near that limit is returned rounded to the field's precision.
    """
    # A value without digits, such as "NaN" or "Infinity", has not overflowed.
    if type(value) not in (str, float) or not re.search(r"\d", str(value)):
        return value
    number = float(value)
    if field.cpp_type == field.CPPTYPE_FLOAT and abs(number) > _NEAR_MAX_FLOAT32:
        # Round to 32 bits, which results in infinity if the number is too large.
        (number,) = array.array("f", [number])
    if math.isinf(number):
        raise ValueError(f"{field.name}: {value!s:.40} is out of range")
    return number if abs(number) > _NEAR_MAX_FLOAT32 else value


def known_value(field: Any, value: Any) -> Any:
    """Return the JSON of a field's value without unknown fields. Raises ValueError if it would be misread."""
    if field.cpp_type in (field.CPPTYPE_FLOAT, field.CPPTYPE_DOUBLE):
        return _in_range(field, value)
    # The four integer types have the lowest numbers, up to `CPPTYPE_UINT64`.
    is_integer = field.cpp_type <= field.CPPTYPE_UINT64 or field.enum_type
    is_float = is_integer and (type(value) is float or (type(value) is str and FLOAT_TEXT.fullmatch(value)))
    if is_float and not (float(value).is_integer() and abs(float(value)) < 2**53):
        raise ValueError(f"{field.name}: {value!r} is not an exact integer; write only its digits")
    if field.enum_type and re.fullmatch(_ENUM_NUMBER, str(value)) and not -(2**31) <= float(value) < 2**31:
        raise ValueError(f"{field.name}: {value!s:.40} is out of range")  # json_format would truncate it
    kind = (
        "google.protobuf.BytesValue"
        if field.type == field.TYPE_BYTES
        else getattr(field.message_type, "full_name", "")
    )
    _check_text(field.name, kind, value)
    return _without_unknown(field.message_type, value)


def _check_text(name: str, kind: str, value: Any) -> None:
    if kind in TEXT_FORMATS and type(value) is str and not TEXT_FORMATS[kind].pattern.fullmatch(value):
        raise ValueError(f"{name} is not {TEXT_FORMATS[kind].description}")


def packed_type(descriptor: Any, url: str) -> Any:
    """Return the descriptor of the content of an ``Any``. Raises KeyError if it is unknown."""
    return TypeFinder(descriptor.file.pool).FindMessageTypeByName(url.rpartition("/")[2])


@functools.lru_cache(maxsize=4096)
def _holds_any(descriptor: Any) -> bool:
    return any(field.containing_type.full_name == _ANY for field in nested_fields(descriptor))


def _sort_packed(message: Any) -> None:
    """Sort the maps in each ``Any``, so that equal JSON has the same digest in every process."""
    if message.DESCRIPTOR.full_name == _ANY and message.type_url:
        factory = importlib.import_module("google.protobuf.message_factory")
        content = factory.GetMessageClass(packed_type(message.DESCRIPTOR, message.type_url)).FromString(
            message.value
        )
        _sort_packed(content)
        message.value = content.SerializePartialToString(deterministic=True)
    if not _holds_any(message.DESCRIPTOR):
        return
    for field, value in message.ListFields():
        if field.message_type and _holds_any(field.message_type):
            if field.message_type.GetOptions().map_entry:
                items = value.values()
            else:
                items = value if field.is_repeated else [value]
            for item in items:
                _sort_packed(item)
