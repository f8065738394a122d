"""Finds the part of a value that an encoder has rejected, because the encoder's own error does not say where it is."""

import datetime
import enum
import math
from collections.abc import Container, Iterator

import msgspec

from rpcfw._core.codec.common.errors import MessageError, shown
from rpcfw._core.codec.receive.explanations import skip_known
from rpcfw._core.tree.classes import is_secret_class

_MAX_DEPTH = 100


def explain_encoding(error: Exception, value: object, references: Container[int] = ()) -> MessageError:
    """Convert an encoding error to an error that names the first part of `value` that cannot be serialized.

    `references` contains the `id` of each object that is passed by reference. These objects are not serialized.
    """
    # The encoder raises TypeError or NotImplementedError for an unsupported class. After any other error, assume that
    # an object of an unknown class is an ORM row, and search its attributes instead of reporting its class.
    assumes_orm_rows = not isinstance(error, TypeError | NotImplementedError)
    for path, part in _Search(references, assumes_orm_rows).scalars("", value, 0):
        place = path or "the value"
        if isinstance(part, float) and not math.isfinite(part) and "NaN" in str(error):
            return MessageError(f"{place}: {error}")
        try:
            reason = _reason(part, error, assumes_orm_rows)
        except RecursionError:
            return MessageError(f"{place}: nested too deeply, or contains itself")
        if reason:
            return MessageError(f"{place}: {shown(part)} {reason}", f"{place}: a value {reason}")
    if type(error).__name__ == "PydanticSerializationError":
        return MessageError(f"{error}; correct the value, or the serializer of its model")
    return MessageError(str(error))


def _reason(part: object, error: Exception, assumes_orm_rows: bool) -> str:
    """Return why a scalar cannot be sent, or an empty string if it can."""
    try:
        msgspec.msgpack.encode(part, enc_hook=(lambda _: None) if assumes_orm_rows else skip_known)
        if isinstance(part, bytes) and "utf-8" in str(error):  # in the JSON of a model
            part.decode()
    except OverflowError:
        if isinstance(part, datetime.datetime):
            return "is out of range; the year must be between 1 and 9999 after conversion to UTC"
        advice = "declare the field as str or decimal.Decimal to send larger integers"
        return f"is out of range for a 64-bit integer; {advice}"
    except (TypeError, ValueError, NotImplementedError) as problem:
        return f"cannot be serialized: {problem}"
    return ""


class _Search:
    """Visits each part of a value once. Rows refer to each other, so following every path would never end."""

    def __init__(self, references: Container[int], assumes_orm_rows: bool) -> None:
        self._references = references
        self._assumes_orm_rows = assumes_orm_rows
        self._entered: set[int] = set()
        self._finished: dict[int, object] = {}  # holding an object keeps its ID unique

    def scalars(self, path: str, value: object, depth: int) -> Iterator[tuple[str, object]]:
        """Yield the scalars in a value with their paths, as well as any part that is too deep or contains itself."""
        if id(value) in self._references or id(value) in self._finished:
            return
        parts = None if depth > _MAX_DEPTH or id(value) in self._entered else self._parts(path, value)
        if parts is None:
            yield path, value
            return
        self._entered.add(id(value))
        for inner_path, part in parts:
            yield from self.scalars(inner_path, part, depth + 1)
        self._finished[id(value)] = value

    def _parts(self, path: str, value: object) -> Iterator[tuple[str, object]] | None:
        if isinstance(value, list | tuple | set | frozenset):
            return ((f"{path}[{index}]", item) for index, item in enumerate(value))
        if (fields := _fields_of(value, self._assumes_orm_rows)) is None:
            return None
        return ((f"{path}.{key}" if path else str(key), part) for key, part in fields.items())


def _fields_of(value: object, assumes_orm_rows: bool) -> dict[str, object] | None:
    if isinstance(value, dict):
        return value
    cls: type = type(value)
    if names := getattr(cls, "__struct_fields__", None) or getattr(cls, "__dataclass_fields__", None):
        return {name: getattr(value, name) for name in names}
    attributes: dict[str, object] = getattr(value, "__dict__", {})
    may_be_orm_row = (
        assumes_orm_rows
        and attributes
        and not isinstance(value, enum.Enum | type)
        and not is_secret_class(cls)
    )
    if not may_be_orm_row and not hasattr(cls, "__pydantic_validator__"):
        return None
    # Skip private attributes, because they are not sent, and lead to the database session of a SQLModel table.
    return {name: part for name, part in attributes.items() if not name.startswith("_")}
