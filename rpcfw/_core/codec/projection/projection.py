"""The projection of a declared type: which values can be encoded directly, and how all others are reduced."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, get_origin

from rpcfw._core.codec.foreign import holds_encoded
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.structure import SCALARS, parts_of, sort_of

Look = Callable[[Any], bool]
"""Checks whether all objects in a value are of the declared classes."""


class Projection:
    """Decides how values of one declared type are sent.

    Attributes:
        looks: the classes whose values can be encoded directly if a check succeeds; None in place of a check if none is
            needed.
        reduce: converts any other value to a plain one that the type allows. Raises PlacedError.
        form: the kind of the values on the wire, for unions.
        items: the class of a list's items, if the list needs no other check than that.
        rows: for a class with one such list: how to get the list, and the class of its items.
        constants: fields with a fixed set of values, by which members of a union are told apart.
        names: the fields of a message class.
        is_encoded: whether pydantic converts all values, including scalars.
        reads_attributes: whether the type is a model with `from_attributes`.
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
        """The class that can be encoded directly without a check, if there is exactly one."""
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
        """Whether a value can be encoded directly."""
        look = self.looks.get(type(value), refuse)
        return look is None or look(value)


class Everything(dict[type, Any]):
    """The checks of a type that allows any value."""

    def get(self, key: type, default: Any = None) -> None:
        """No check is needed."""


def refuse(value: Any) -> bool:
    """The check for a class that is not declared. It always fails."""
    return False


def mismatch(expected: str, value: Any) -> PlacedError:
    """The error for a value that does not fit its declared type."""
    return PlacedError(f"expected {expected}, got {type(value).__name__}")


_SINGLE = tuple({cls for classes in SCALARS.values() for cls in classes})
"""Classes of scalars."""


def holds_messages(declared: Any) -> bool:
    """Whether a type contains message classes, or encoded types such as `Base64Bytes`."""
    return any(sort_of(get_origin(part) or part) for part in parts_of(declared)) or holds_encoded(declared)


def reduced(part: Projection, value: Any, step: str = "") -> Any:
    """Reduce a value to what its type allows. Scalars are returned as they are, and the receiver checks them.

    Args:
        part: the projection of the type.
        value: the value.
        step: the step from the containing object to the value, for errors.

    Raises:
        PlacedError: the value does not fit the type, so it is unclear what may be sent.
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
    """Make the check for several parts of a value."""

    def look(value: Any) -> bool:
        for get, part in parts:
            try:
                inside = get(value)
            except (AttributeError, KeyError):  # the field is not set
                continue
            # the code of `passes`, to save a function call for each level
            inner = part.looks.get(type(inside), refuse)
            if inner is not None and not inner(inside):
                return False
        return True

    return look
