"""`Projection`, which decides whether a value can be encoded directly or needs its undeclared fields removed."""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.pydantic_types import holds_messages, holds_secrets, is_datetime, nested_types
from rpcfw._core.codec.structure import SCALARS

Predicate = Callable[[Any], bool]
"""Checks whether all objects in a value are of the declared classes."""


class Purpose(enum.Enum):
    """The use of an encoded value, which determines whether serializers run."""

    SEND = enum.auto()
    STORE = enum.auto()
    """rpcfw stores or copies the value, and decodes it again."""
    STORE_AS_INPUT = enum.auto()
    """Like `STORE`, but a validator or a union inspects the data, so models and datetimes keep their wire format."""

    def as_input(self) -> Purpose:
        """Return the purpose for a nested value whose data is inspected before it is converted."""
        return Purpose.STORE_AS_INPUT if self is Purpose.STORE else self

    def may_change(self, declared: Any, *, in_model: bool = False) -> bool:
        """Return whether the values of a type need a projection."""
        return (
            holds_messages(declared)
            or (not in_model and holds_secrets(declared))  # pydantic masks those of a model
            or (self is Purpose.STORE and any(map(is_datetime, nested_types(declared, ()))))
        )


class Projection:
    """A filter that removes undeclared fields, such as those added by a subclass, before a value is sent."""

    # predicates: Maps each class that can be encoded directly to a check that the value must pass, or to None.
    # reduce: Converts any other value to built-in types that match the declaration. Raises PlacedError.
    # items: The expected item class, if the type is a list whose items have no nested objects.
    # rows: A shortcut for a class whose nested objects are all in one list field. It is a tuple of a function that
    #     reads the field and the class of the list's items.
    # is_encoded: Whether all values are converted, including scalars.

    __slots__ = ("is_encoded", "items", "predicates", "reduce", "rows")

    def __init__(self) -> None:
        self.predicates: dict[type, Predicate | None] = {}
        self.reduce: Callable[[Any], Any] = lambda value: value
        self.items: type | None = None
        self.rows: tuple[Callable[[Any], Any], type] | None = None
        self.is_encoded = False

    @property
    def only(self) -> type | None:
        """The class whose instances can be encoded without further checks, or None unless there is exactly one."""
        return (
            next((cls for cls, predicate in self.predicates.items() if predicate is None), None)
            if len(self.predicates) == 1
            else None
        )

    @property
    def is_open(self) -> bool:
        """Whether the type allows any value."""
        return isinstance(self.predicates, Everything)

    def passes(self, value: Any) -> bool:
        """Return whether a value can be encoded as it is, without first stripping undeclared fields."""
        predicate = self.predicates.get(type(value), always_false)
        return predicate is None or predicate(value)


class Everything(dict[type, Any]):
    """A dict subclass whose `get` method returns None for every key."""

    # It is used for values annotated as `Any`, which need no type checks before they are encoded.

    def get(self, key: type, default: Any = None) -> None:
        """Return None for every key."""


def always_false(value: Any) -> bool:
    """Return False for any value. This is the default check for objects of an unexpected class."""
    return False


_SINGLE = tuple({cls for classes in SCALARS.values() for cls in classes})
"""Classes of scalars."""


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


def fields_predicate(parts: Sequence[Part]) -> Predicate:
    """Return a function that checks whether an object's fields can be encoded directly, without conversion."""

    def predicate(value: Any) -> bool:
        for get, part in parts:
            try:
                inside = get(value)
            except (AttributeError, KeyError):  # the field is not set
                continue
            # `passes` is inlined to save a function call per level.
            inner = part.predicates.get(type(inside), always_false)
            if inner is not None and not inner(inside):
                return False
        return True

    return predicate
