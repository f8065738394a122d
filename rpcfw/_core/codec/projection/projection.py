"""`Projection`, which decides whether a value can be encoded directly or needs its undeclared fields removed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, get_origin

from rpcfw._core.codec.foreign import holds_encoded
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.structure import SCALARS, parts_of, sort_of

Look = Callable[[Any], bool]
"""Checks whether all objects in a value are of the declared classes."""


class Projection:
    """Strips the fields that a type does not declare, such as those added by a subclass, before a value is sent.

    Attributes:
        looks: The classes that can be encoded directly. Each maps to a check that the value must pass, or to None.
        reduce: Converts any other value to built-in types that match the declaration. Raises PlacedError.
        form: The kind of value on the wire, used for unions.
        items: For a list that only needs the class of its items checked, the expected class.
        rows: For a class with a single list of that kind, the list's getter and the class of its items.
        constants: The fields with a fixed set of values, which distinguish the members of a union.
        names: The field names of a message class.
        is_encoded: Whether pydantic converts all values, including scalars.
        reads_attributes: Whether the type is a model with `from_attributes`.
    """

    __slots__ = (
        "constants",
        "form",
        "is_encoded",
        "items",
        "looks",
        "names",
        "reads_attributes",
        "reduce",
        "rows",
    )

    def __init__(self) -> None:
        self.looks: dict[type, Look | None] = {}
        self.reduce: Callable[[Any], Any] = lambda value: value
        self.form: Literal["value", "array", "map"] = "value"
        self.items: type | None = None
        self.rows: tuple[Callable[[Any], Any], type] | None = None
        self.constants: Mapping[str, tuple[Any, ...]] = {}
        self.names: frozenset[str] = frozenset()
        self.is_encoded = False
        self.reads_attributes = False

    @property
    def only(self) -> type | None:
        """The class whose instances never have fields to strip, if the declared type has exactly one such class."""
        return (
            next((cls for cls, look in self.looks.items() if look is None), None)
            if len(self.looks) == 1
            else None
        )

    @property
    def is_open(self) -> bool:
        """Whether the type allows any value."""
        return isinstance(self.looks, Everything)

    def passes(self, value: Any) -> bool:
        """Return whether a value can be encoded as it is, without first stripping undeclared fields."""
        look = self.looks.get(type(value), refuse)
        return look is None or look(value)


class Everything(dict[type, Any]):
    """A stand-in for `Projection.looks` that lets instances of every class be encoded as they are, as for `Any`."""

    def get(self, key: type, default: Any = None) -> None:
        """Return None, because no class needs a check."""


def refuse(value: Any) -> bool:
    """Always return False, meaning that an object of an unexpected class must be converted before it is encoded."""
    return False


def mismatch(expected: str, value: Any) -> PlacedError:
    """Return the error for a value that does not match its declared type."""
    return PlacedError(f"expected {expected}, got {type(value).__name__}")


_SINGLE = tuple({cls for classes in SCALARS.values() for cls in classes})
"""Classes of scalars."""


def holds_messages(declared: Any) -> bool:
    """Return whether a type contains classes with fields, such as dataclasses, or types like `Base64Bytes`."""
    return any(sort_of(get_origin(part) or part) for part in parts_of(declared)) or holds_encoded(declared)


def reduced(part: Projection, value: Any, step: str = "") -> Any:
    """Remove the undeclared fields from a value. Scalars are returned unchanged, for the receiver to validate.

    Args:
        part: The projection of the type.
        value: The value to reduce.
        step: The path step from the containing object, for error messages.

    Raises:
        PlacedError: The value does not match the type, so the fields to send cannot be determined.
    """
    if (isinstance(value, _SINGLE) and not part.is_encoded) or part.passes(value):
        return value
    try:
        return part.reduce(value)
    except PlacedError as error:
        raise error.within(step) from None


Part = tuple[Callable[[Any], Any], Projection]
"""A function that gets a part of a value, and the projection of the part's type."""


def look_at(parts: Sequence[Part]) -> Look:
    """Return a function that tests whether the given fields of an object can all be encoded without conversion."""

    def look(value: Any) -> bool:
        for get, part in parts:
            try:
                inside = get(value)
            except (AttributeError, KeyError):  # the field is not set
                continue
            # `passes` is inlined to save a function call per level.
            inner = part.looks.get(type(inside), refuse)
            if inner is not None and not inner(inside):
                return False
        return True

    return look
