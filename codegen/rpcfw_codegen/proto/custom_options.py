"""Reads the options that other frameworks define in .proto files: Kratos' error statuses, and validation rules."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

# Projects copy Kratos' errors.proto into different packages, so its options are identified by name and number.
_DEFAULT_STATUS: Final = ("default_code", 1108)
_STATUS: Final = ("code", 1109)
_RULES: Final = (
    "validate.rules",
    "validate.required",
    "buf.validate.field",
    "buf.validate.oneof",
    "buf.validate.message",
)


def error_statuses(file: Any) -> Iterator[tuple[Any, int]]:
    """Yield each enum value that is a Kratos error, with its HTTP status. As in Kratos, nested enums have none."""
    for enum in file.enum_types_by_name.values():
        default = _status_option(file, enum, _DEFAULT_STATUS)
        for value in enum.values:
            if status := _status_option(file, value, _STATUS) or default:
                yield value, status


def has_validation_rules(file: Any) -> bool:
    """Return whether a file has a rule for protoc-gen-validate or protovalidate."""
    return any(
        option.full_name in _RULES
        for definition in _with_members(file.message_types_by_name.values())
        for option, _ in _options(file, definition)
    )


def _with_members(messages: Iterable[Any]) -> Iterator[Any]:
    """Yield messages with their fields, oneofs and nested messages."""
    for message in messages:
        yield from (message, *message.fields, *message.oneofs)
        yield from _with_members(message.nested_types)


def _status_option(file: Any, definition: Any, wanted: tuple[str, int]) -> int:
    """Return the value of the integer option with the given name and number, or 0 if it is not set."""
    for option, value in _options(file, definition):
        if (option.name, option.number) == wanted and type(value) is int:
            return value
    return 0


def _options(file: Any, definition: Any) -> list[tuple[Any, Any]]:
    """Return the descriptor and the value of each option of a definition in a file."""
    if not definition.has_options:
        return []
    options = definition.GetOptions()
    # Custom options are unknown fields, unless they are parsed with a class from the file's own pool.
    try:
        descriptor = file.pool.FindMessageTypeByName(options.DESCRIPTOR.full_name)
    except KeyError:  # no file imports descriptor.proto, so none defines an option
        return []
    return list(GetMessageClass(descriptor).FromString(options.SerializeToString()).ListFields())
