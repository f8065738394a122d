"""Converts the numbers of databases and array libraries to the declared `bool`, `int` or `float`.

For example, PostgreSQL returns a `Decimal` for `AVG` and `SUM`, and SQLite returns 0 or 1 for `EXISTS`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import numbers
from typing import Any, Final

from rpcfw._core.codec.common.functions import Convert, same
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.exact import Expected, Policy, expectation, if_exact
from rpcfw._core.tree import Entries, Items, Node, Positions, Scalar, Union
from rpcfw._core.tree.built_ins import items_of
from rpcfw._core.tree.traits import has_input_validator_note

NUMBER_CLASSES: Final = (bool, int, float)


def as_number(cls: type, value: object) -> object:
    """Return a number as one of the `NUMBER_CLASSES`, or unchanged if it does not fit. Only a float may be rounded."""
    if type(value) is cls or not hasattr(value, "__float__"):
        return value
    with contextlib.suppress(ArithmeticError, TypeError, ValueError):
        number = _unwrapped(value)
        if _fits(cls, number):
            return cls(number)
    return value


def _unwrapped(value: Any) -> object:
    """Return the Python object for the scalar of an array library."""
    # numpy's `tolist` would turn a time in nanoseconds into an int.
    if getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M"):
        return None
    return value.tolist() if hasattr(value, "tolist") else value


def _fits(cls: type, number: Any) -> bool:
    if not issubclass(type(number), numbers.Number):
        return False
    # Test the size first, because `int` would compute every digit of a Decimal such as 1e999999999.
    return cls is float or (math.isfinite(number) and cls(number) == number)


def numbers_fixer(node: Node) -> Convert:
    """Return a function that applies `as_number` to a value, or to the items of a collection."""
    return _Numbers().of(node)


def expected_numbers(node: Node) -> Expected:
    """Return what a value without classes must be like for `numbers_fixer` to be unnecessary."""
    return expectation(node, _Numbers())


def _is_number(node: Node) -> bool:
    return isinstance(node, Scalar) and node.cls in NUMBER_CLASSES


@dataclasses.dataclass(frozen=True)
class _Numbers(Walker, Policy):
    """Converts the numbers in collections. It is also the `Policy` that finds the collections that need no change."""

    def is_open(self, node: Node) -> bool:
        if len(node.members) > 1:  # the class of a value selects the member
            return True
        return has_input_validator_note(node) or not node.holds(_is_number)  # a validator needs the original

    def items(self, node: Items) -> Convert:
        convert = if_exact(expectation(node, self), same, super().items(node))
        # An array becomes a list first, whose items usually have the declared class already.
        return lambda value: value if (items := items_of(value)) is None else convert(items)

    def entries(self, node: Entries) -> Convert:
        return if_exact(expectation(node, self), same, super().entries(node))

    def of(self, node: Node) -> Convert:
        if self.is_open(node):
            return same
        if _is_number(node):
            return functools.partial(as_number, node.cls)
        if isinstance(node, Union):
            return self.of(node.members[0])
        return self.inside(node) if isinstance(node, Items | Positions | Entries) else same
