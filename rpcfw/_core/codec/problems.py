"""Builds error messages that show which field is invalid, its value and its expected type."""

# This code only runs after an error. It decodes the message without a type and follows the path from the library's
# error. A peer can cause errors at will, so the work is limited.

from __future__ import annotations

import datetime
import enum
import json
import math
import re
from collections.abc import Callable, Container, Iterator
from typing import Any

import msgspec

from rpcfw._core.codec.built_ins import converter_of
from rpcfw._core.codec.choices import choices_at, class_at
from rpcfw._core.codec.containers import LIMITS, ContainersError, decode_untyped
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.pydantic_types import holds_secrets, is_secret, writer_of

_STEP = re.compile(r"\.([^.\[\]]+)|\[([^\]]*)\]")
_AT = re.compile(r"(?P<what>.*?)(?P<where>(?: - at (?:`\$[^`]*`|`key` in `\$[^`]*`))*)$", re.DOTALL)
_MAX_SHOWN = 60
_MAX_PATH_LENGTH = 1 << 16
_MAX_SEARCHED_BYTES = 1 << 20
_MAX_SHOWN_ERRORS = 5
_MAX_LISTED_ERRORS = 10_000
_SEARCH_PRICE = 32
"""The price of each byte that is decoded again, on top of the price of the message."""
_ANY_KEY = "..."
"""The placeholder that msgspec uses for a dict key in an error path."""

Buffer = bytes | bytearray | memoryview


class MessageError(ValueError):
    """Raised when a message does not match its declared type, or a value cannot be serialized.

    The error message includes the field's path and its value.

    Attributes:
        summary: The error message without the value, for recipients that must not see it.
    """

    def __init__(self, text: str, summary: str = "") -> None:
        super().__init__(text)
        self.summary = summary or text


class MessageTooLarge(MessageError):
    """Raised for a message that would use too much memory when decoded."""


class PlacedError(MessageError):
    """An error about an invalid field or item inside a value, with a path to it such as ``.items[3]``.

    Args:
        problem: A description of the problem.
        found: A suffix for the message that shows the value.
        path: The path to the part, made of steps such as ``.name`` and ``[3]``.
    """

    def __init__(self, problem: str, found: str = "", path: str = "") -> None:
        summary = f"{path.removeprefix('.') or 'the value'}: {problem}"
        super().__init__(summary + found, summary)
        self._parts = problem, found, path

    def within(self, step: str) -> PlacedError:
        """Return a copy of this error with `step` prepended to its path."""
        problem, found, path = self._parts
        return PlacedError(problem, found, step + path)

    def without_value(self) -> PlacedError:
        """Return a copy of this error that does not show the value."""
        problem, _, path = self._parts
        return PlacedError(problem, "", path)


def mismatch(expected: str, value: Any) -> PlacedError:
    """Return the error for a value that does not match its declared type."""
    if value is None or type(value) in (bool, int, float, str):  # in the words of the receiver's validation
        wire = {"a list": "array", "a dict": "object"}.get(expected, expected)
        return PlacedError(f"expected `{wire}`, got `{'null' if value is None else type(value).__name__}`")
    return PlacedError(f"expected {expected}, got {type(value).__name__}")


def abridged(error: Exception) -> Exception:
    """Return a pydantic error with only its first entries, or any other error as it is.

    Formatting an entry takes a kilobyte of memory, and calls `repr` on all of its input.
    """
    invalid: Any = error
    if not hasattr(error, "error_count") or invalid.error_count() <= _MAX_SHOWN_ERRORS:
        return error
    if invalid.error_count() <= _MAX_LISTED_ERRORS:
        from pydantic_core import PydanticCustomError

        problems = invalid.errors(include_url=False, include_context=False)[:_MAX_SHOWN_ERRORS]
        shown = [each | {"type": PydanticCustomError(each["type"], each["msg"])} for each in problems]
        shorter: Exception = invalid.from_exception_data(invalid.title, shown)
        return shorter
    text = invalid.json(include_url=False, include_context=False, include_input=False)
    first, _ = json.JSONDecoder().raw_decode(text, 1)
    more = invalid.error_count() - 1
    return MessageError(f"{_dotted(first['loc'])}: {first['msg']}, and {more:,} more values are invalid")


def explain_decoding(
    error: Exception, data: Buffer, decode: Callable[[Buffer], Any], declared: Any
) -> MessageError:
    """Convert a decoding error to an error that includes the field path and the invalid value.

    Args:
        error: the error that `decode` raised.
        data: the message.
        decode: the decoder. It is called again on parts of the message to find the key of an invalid dict entry.
        declared: the type that `decode` returns.
    """
    error, decode = abridged(error), _rationed(decode, declared)
    if isinstance(error, MessageError):
        return error
    if isinstance(error, MemoryError):
        return MessageTooLarge("there is not enough memory to decode the message; send the data as a stream")
    if isinstance(error, RecursionError):
        return MessageError("the message is nested too deeply; flatten it or send it as a stream")
    located: Any = getattr(error, "errors", None)
    # a pydantic_core.ValidationError; inside other types, msgspec raises its own error instead
    if callable(located):
        reported: Any = located
        problems = reported()
        places = [f"{_dotted(problem['loc']) or 'the value'}: {problem['msg']}" for problem in problems]
        located_problems = zip(places, problems, strict=True)
        shown = "; ".join(f"{place}, got {_shown(problem['input'])}" for place, problem in located_problems)
        return MessageError(shown, "; ".join(places))
    cause = error.__cause__
    if isinstance(cause, PlacedError) and isinstance(error, msgspec.ValidationError):
        return cause.within(steps_of(str(error)))
    if (
        isinstance(error, msgspec.ValidationError)
        and cause is not None
        and callable(getattr(cause, "errors", None))
    ):
        prefix, _ = _locate(_path_of(str(error)), data, decode)
        first = cause.errors()[0]  # type: ignore[attr-defined]  # checked above
        where = ".".join(part for part in (prefix, _dotted(first["loc"])) if part)
        summary = f"{where or 'the value'}: {first['msg']}"
        return MessageError(f"{summary}, got {_shown(first['input'])}", summary)
    match = _AT.match(str(error))
    what = match["what"] if match else str(error)
    path = _path_of(str(error))
    if isinstance(error, ContainersError):
        return MessageError(str(error))
    if not isinstance(error, msgspec.ValidationError):
        return MessageError(f"failed to decode the message: {what}")
    steps = [name or (int(index) if index.isdecimal() else index) for name, index in _steps(path)]
    if what.startswith("Invalid enum value"):
        what += choices_at(declared, steps)
    elif what.startswith("Expected `object") and (name := class_at(declared, steps)):
        what = what.replace("object", name, 1)
    path, found = _locate(path, data, decode)
    summary = f"{path or 'the value'}: {what[:1].lower()}{what[1:]}"
    return MessageError(summary + found, summary)


def explain_conversion(
    error: Exception,
    data: Any,
    declared: Any,
    convert: Callable[[Any], Any] = id,
    *,
    has_secrets: bool = False,
) -> PlacedError:
    """Convert an error from validating built-in data to an error that includes the field path and the value.

    If you pass `convert`, which raised the error, it is called again to find the key of an invalid dict entry.
    """
    if not isinstance(error, PlacedError):
        try:
            packed = msgspec.msgpack.encode(data, enc_hook=_as_empty)
        except (NotImplementedError, OverflowError, RecursionError, TypeError, ValueError):
            packed = b""
        explained = explain_decoding(error, packed, lambda part: convert(decode_untyped(part)), declared)
        text, summary = str(explained), explained.summary
        path, _, problem = summary.removeprefix("failed to decode ").partition(": ")
        steps = "" if path in ("the value", "the message") else path if path.startswith("[") else f".{path}"
        found = text.removeprefix(summary) if text.startswith(summary) else ""
        error = PlacedError(problem, found, steps) if problem else PlacedError(path)
    return error.without_value() if has_secrets else error


def _rationed(decode: Callable[[Buffer], Any], declared: Any) -> Callable[[Buffer], Any]:
    """Wrap a decoder so that it raises LookupError once all its messages together cost half the limit."""
    left = LIMITS.decoded_bytes // 2

    def decode_again(data: Buffer) -> Any:
        nonlocal left
        left -= len(data) * _SEARCH_PRICE
        for price in cost_model(declared).prices(decode_untyped(data)):
            if (left := left - price) < 0:
                raise LookupError("the message is too large to search")
        return decode(data)

    return decode_again


def explain_encoding(error: Exception, value: Any, references: Container[int] = ()) -> MessageError:
    """Convert an encoding error to an error that names the first part of `value` that cannot be serialized.

    `references` contains the `id` of each object that is passed by reference. These objects are not serialized.
    """
    # Otherwise, an object may be an ORM row.
    is_unsupported = isinstance(error, TypeError | NotImplementedError)
    for path, part in _parts("", value, 0, references, opens_objects=not is_unsupported):
        place = path or "the value"
        try:
            msgspec.msgpack.encode(part, enc_hook=_as_empty if is_unsupported else lambda _: None)
            if isinstance(part, float) and not math.isfinite(part) and "NaN" in str(error):
                return MessageError(f"{place}: {error}")
            if isinstance(part, bytes) and "utf-8" in str(error):  # in the JSON of a model
                part.decode()
        except RecursionError:
            return MessageError(f"{place}: nested too deeply, or contains itself")
        except OverflowError:
            if isinstance(part, datetime.datetime):
                reason = "is out of range; the year must be between 1 and 9999 after conversion to UTC"
            else:
                advice = "declare the field as str or decimal.Decimal to send larger integers"
                reason = f"is out of range for a 64-bit integer; {advice}"
        except (TypeError, ValueError, NotImplementedError) as problem:
            reason = f"cannot be serialized: {problem}"
        else:
            continue
        return MessageError(f"{place}: {_shown(part)} {reason}", f"{place}: a value {reason}")
    return MessageError(str(error))


def _as_empty(value: Any) -> Any:
    cls = value.__class__
    if hasattr(cls, "__pydantic_validator__") or converter_of(cls) or writer_of(cls) or is_secret(cls):
        return None
    raise NotImplementedError(f"objects of type {type(value).__qualname__} cannot be serialized")


def _parts(
    path: str, value: Any, depth: int, skipped: Container[int], *, opens_objects: bool
) -> Iterator[tuple[str, Any]]:
    """Yield the scalars in a value, with their paths."""
    if id(value) in skipped:
        return
    if depth > 100:
        yield path, value
    elif isinstance(value, dict):
        for key, part in value.items():
            yield from _parts(
                f"{path}.{key}" if path else str(key), part, depth + 1, skipped, opens_objects=opens_objects
            )
    elif isinstance(value, list | tuple | set | frozenset):
        for index, part in enumerate(value):
            yield from _parts(f"{path}[{index}]", part, depth + 1, skipped, opens_objects=opens_objects)
    else:
        names = getattr(type(value), "__struct_fields__", None) or getattr(
            type(value), "__dataclass_fields__", None
        )
        fields = {name: getattr(value, name) for name in names} if names else getattr(value, "__dict__", None)
        if hasattr(type(value), "__pydantic_validator__") or names:
            yield from _parts(path, fields or {}, depth + 1, skipped, opens_objects=opens_objects)
        elif opens_objects and fields and not (isinstance(value, enum.Enum | type) or is_secret(type(value))):
            fields = {name: part for name, part in fields.items() if not name.startswith("_")}
            yield from _parts(path, fields or {}, depth + 1, skipped, opens_objects=opens_objects)
        else:
            yield path, value


def _path_of(message: str) -> str:
    """Extract the field path from the end of a msgspec error message."""
    # A value that was decoded in several stages has several paths, innermost first.
    match = _AT.match(message[-_MAX_PATH_LENGTH:])  # pydantic's part of the message can take megabytes
    pieces = re.findall(r"`\$([^`]*)`", match["where"]) if match else []
    return "".join(reversed(pieces)).removeprefix(".")


def steps_of(message: str) -> str:
    """Return the path in a msgspec error message, in the form that `PlacedError.within` takes."""
    path = _path_of(message)
    return f".{path}" if path and not path.startswith("[") else path


def _steps(path: str) -> list[tuple[str, str]]:
    """Split a field path such as ``.items[3]`` into its attribute names and indexes."""
    # Each step is a `(name, index)` pair in which only one of the two is set.
    return _STEP.findall("." + path if path and not path.startswith("[") else path)


def _locate(path: str, data: Buffer, decode: Callable[[Buffer], Any]) -> tuple[str, str]:
    """Find an invalid field in an encoded message, and return its path and value for use in an error message."""
    # The value is formatted as a suffix, such as `: 'three'`. If the lookup fails, the path is returned unchanged.
    if len(data) > _MAX_SEARCHED_BYTES:
        return path, ""
    try:
        message: Any = msgspec.msgpack.decode(data)
        exact, value = "", message
        for name, index in _steps(path):
            key = name or (int(index) if index != _ANY_KEY else _culprit(value, message, path, decode))
            exact += f".{name}" if name else f"[{key!r}]"
            value = value[key]
    except (msgspec.MsgspecError, AttributeError, LookupError, TypeError, ValueError, RecursionError):
        return path, ""
    return exact.removeprefix("."), f": {_shown(value)}"


def _culprit(entries: dict[Any, Any], message: Any, path: str, decode: Callable[[Buffer], Any]) -> Any:
    """Use a binary search to find the key of the dict entry that fails to decode."""
    suspects = list(entries.items())
    while True:
        half = suspects[: (len(suspects) + 1) // 2]
        entries.clear()
        entries.update(half)
        try:
            decode(msgspec.msgpack.encode(message))
            refused = False
        except msgspec.ValidationError as error:
            refused = _path_of(str(error)) == path
        if len(suspects) <= 1:
            break
        suspects = half if refused else suspects[len(half) :]
    if not refused:
        raise LookupError("cannot determine which dict entry failed validation")
    return suspects[0][0]


def _dotted(location: tuple[str | int, ...]) -> str:
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location)
    return text.removeprefix(".")


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= _MAX_SHOWN else f"{text[: _MAX_SHOWN - 3]}..."


def explained(declared: Any, validate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap a validator so that its errors name the invalid field without showing a secret."""

    def convert(value: Any) -> Any:
        try:
            return validate(value)
        except ValueError as error:
            problem = explain_conversion(error, value, declared, has_secrets=holds_secrets(declared))
        try:
            raise problem  # outside of the handler, because the original error may show a secret
        finally:
            del problem  # its traceback refers to this frame

    return convert
