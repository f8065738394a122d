"""Converts the numbers of databases and array libraries to the declared `bool`, `int` or `float`.

For example, PostgreSQL returns a `Decimal` for `AVG` and `SUM`, and SQLite returns 0 or 1 for `EXISTS`.

Converting each number of a long result would take far longer than encoding it. A collection is therefore left as it is
if its encoding would not change, and is otherwise converted by *column*: all values of one declared type at once.

Results and server streams are converted on every protocol. That includes collections, a `TypedDict`, a union with
None, and a dict or row that is returned in place of a class:

- For `float`, any real number becomes the nearest float.
- For `int`, a whole number such as `Decimal("3.00")`, 3.0 or True is valid. Other numbers are never rounded.
- For `bool`, only a number that equals 0 or 1 is valid, although protobuf may send another `int` as True.

The native protocol does not convert a number in an argument, a dict key, a declared error's own field, a union such
as `float | str`, or an instance of a dataclass, a Struct or a `NamedTuple`. Outside a pydantic model, the receiver
then rejects 1 for a `bool`, and reads a `Decimal` as text, which a `float` rejects.
"""

from __future__ import annotations

import contextlib
import decimal
import enum
import functools
import math
import numbers
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from rpcfw._core.codec.common.functions import Convert, on_first_use, same
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.exact import (
    ITEMS,
    Builder,
    Expected,
    Policy,
    Rule,
    Rules,
    expectation,
    if_exact,
    is_exact,
    never,
)
from rpcfw._core.codec.send.undeclared import collection_base, fill_on_first_use
from rpcfw._core.tree import Entries, Items, Node, Positions, Scalar, Union
from rpcfw._core.tree.built_ins import built_in_converter, items_of
from rpcfw._core.tree.classes import per_class
from rpcfw._core.tree.traits import has_input_validator_note

NUMBER_CLASSES: Final = (bool, int, float)
_STANDARD_NUMBERS: Final = frozenset({*NUMBER_CLASSES, decimal.Decimal})
_MIN_COLUMN_LENGTH: Final = 8
"""Fewer values are converted one by one, which is cheaper than inspecting them first."""


def as_number(cls: type, value: object) -> object:
    """Return a number as one of the `NUMBER_CLASSES`, or unchanged if it does not fit. Only a float may be rounded."""
    if type(value) is cls or not hasattr(value, "__float__"):
        return value
    try:
        number = value if type(value) in _STANDARD_NUMBERS else _unwrapped(value)
        return cls(number) if _fits(cls, number) else value
    except ArithmeticError, TypeError, ValueError:
        return value


def _unwrapped(value: Any) -> object:
    """Return the Python object for the scalar of an array library."""
    # numpy's `tolist` would turn a time in nanoseconds into an int.
    if getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M"):
        return None
    return value.tolist() if hasattr(value, "tolist") else value


def _fits(cls: type, number: Any) -> bool:
    if type(number) not in _STANDARD_NUMBERS and not issubclass(type(number), numbers.Number):
        return False
    # Test the size first, because `int` would compute every digit of a Decimal such as 1e999999999.
    return cls is float or (math.isfinite(number) and cls(number) == number)


def numbers_fixer(node: Node) -> Convert:
    """Return a function that applies `as_number` to a value, or to the items of a collection."""
    return _Numbers().of(node)


def expected_numbers(node: Node) -> Expected:
    """Return what a value without classes must be like for `numbers_fixer` to be unnecessary."""
    return expectation(node, _Numbers())


def unchanged_numbers(node: Node) -> Expected:
    """Return what a value without classes must be like to have the same encoding after `numbers_fixer`."""
    return expectation(node, _Unchanged())


def _is_number(node: Node) -> bool:
    return isinstance(node, Scalar) and node.cls in NUMBER_CLASSES


class _Numbers(Walker, Policy, msgspec.Struct, frozen=True):
    """Converts the numbers in collections. It is also the `Policy` that finds the collections that need no change."""

    def is_open(self, node: Node) -> bool:
        if len(node.members) > 1:  # the class of a value selects the member
            return True
        return has_input_validator_note(node) or not node.holds(_is_number)  # a validator needs the original

    def items(self, node: Items) -> Convert:
        convert = self._if_necessary(node, self._of_column(node.item))
        # An array becomes a list first, whose items usually have the declared class already.
        return lambda value: value if (items := items_of(value)) is None else convert(items)

    def entries(self, node: Entries) -> Convert:
        convert_value = self.of(node.value)
        convert_values = self._of_column(node.value)
        unchanged = unchanged_numbers(node)

        def convert(value: object) -> object:
            if not isinstance(value, dict) and not isinstance(value, Mapping):  # the first test is faster
                return value
            pairs = [*value.items()]  # another thread may resize it
            if len(pairs) < _MIN_COLUMN_LENGTH:
                return {key: convert_value(part) for key, part in pairs}
            entries = dict(pairs)
            if is_exact(unchanged, entries):
                return entries
            return dict(zip(entries, convert_values(entries.values()), strict=True))

        return self._if_necessary(node, convert)

    def of(self, node: Node) -> Convert:
        if self.is_open(node):
            return same
        if _is_number(node):
            return functools.partial(as_number, node.cls)
        if isinstance(node, Union):
            return self.of(node.members[0])
        if isinstance(node, Positions):
            return if_exact(unchanged_numbers(node), same, self.inside(node))
        return self.inside(node) if isinstance(node, Items | Entries) else same

    def _if_necessary(self, node: Node, convert: Convert) -> Convert:
        """Skip a conversion if a value has the declared classes, or if its encoding would not change."""
        return if_exact(expectation(node, self), same, if_exact(unchanged_numbers(node), same, convert))

    def _of_column(self, node: Node) -> Callable[[Collection[Any]], list[Any]]:
        """Return a function that converts many values of a type, if possible without calling Python for each."""
        convert = self.of(node)
        if convert is same:
            return list
        unchanged: Rules = {list: (ITEMS, unchanged_numbers(node))}
        (member,) = node.members
        convert_rows = on_first_use(lambda: self._of_rows(member))  # the type may be recursive
        # The collection has already failed its test, so testing each of a few rows again would rarely pay.
        convert_one = self.inside(node) if isinstance(node, Positions) else convert

        def convert_column(column: Collection[Any]) -> list[Any]:
            if len(column) < _MIN_COLUMN_LENGTH:
                return list(map(convert_one, column))
            values = list(column)
            classes = set(map(type, values))
            if isinstance(member, Items | Positions) and all(map(_is_sequence, classes)):
                rows = list(map(tuple, values))
                if is_exact(unchanged, rows):
                    return rows
                if isinstance(member, Positions):
                    return list(convert_rows(rows))
            elif isinstance(member, Entries) and all(map(_is_custom_mapping, classes)):
                copies = [dict([*value.items()]) for value in values]
                if is_exact(unchanged, copies):
                    return copies
            elif _is_number(member) and all(member.cls in _direct_targets(cls) for cls in classes):
                with contextlib.suppress(OverflowError, ValueError):  # a huge int, or a signaling NaN
                    return list(map(member.cls, values))
            return values if is_exact(unchanged, values) else list(map(convert, values))

        return convert_column

    def _of_rows(self, node: Node) -> Convert:
        """Return a function that converts a list of tuples, one column at a time."""
        converters = [self._of_column(child) for child in node.children]
        convert_row = self.of(node)

        def convert_rows(rows: list[tuple[object, ...]]) -> object:
            if set(map(len, rows)) != {len(converters)}:
                return map(convert_row, rows)
            columns = zip(*rows, strict=True)
            converted = [convert(column) for convert, column in zip(converters, columns, strict=True)]
            return zip(*converted, strict=True)

        return convert_rows


@per_class
def _is_sequence(cls: type) -> bool:
    """Return whether `items_of` iterates over the instances of a class, such as SQLAlchemy's `Row`."""
    return built_in_converter(cls) is list and not issubclass(cls, bytearray | memoryview)


@per_class
def _is_custom_mapping(cls: type) -> bool:
    """Return whether a class is a mapping that only `items` reads correctly, such as `OrderedDict`."""
    return issubclass(cls, Mapping) and collection_base(cls) is None


@per_class
def _direct_targets(cls: type) -> tuple[type, ...]:
    """Return each `target` for which `as_number(target, value)` is `target(value)`, given the class of `value`."""
    if issubclass(cls, float) or cls is decimal.Decimal:
        return (float,)
    # numpy registers `timedelta64` as an `Integral`, but gives it no `__index__`.
    is_integer = issubclass(cls, numbers.Integral) and hasattr(cls, "__index__")
    return (int, float) if is_integer else ()


class _Unchanged(Policy, msgspec.Struct, frozen=True):
    """Expects values that are encoded like their converted copies, such as named tuples, `Counter`s and `IntEnum`s.

    Unlike `_Numbers`, it rejects an int for a float, because the copy would have a float.
    """

    def is_open(self, node: Node) -> bool:
        return any(map(_Numbers().is_open, (node, *node.members)))

    def fill(self, rules: Rules, node: Node, builder: Builder) -> None:
        (member,) = node.members
        if _is_number(member):
            rules[member.cls] = None
        elif isinstance(member, Items | Positions | Entries):
            super().fill(rules, member, builder)
        rules[type(None)] = None
        fill_on_first_use(rules, functools.partial(_rule_of_subclass, rules))


def _rule_of_subclass(rules: Rules, cls: type) -> Rule:
    """Return the rule of the built-in class that a class is encoded as."""
    # An enum is encoded as its value, which its `__new__` can set to something other than the number.
    if issubclass(cls, enum.Enum) and issubclass(cls, int):
        is_number = all(type(each.value) is int and each.value == each for each in cls.__members__.values())
        return rules.get(int, never) if is_number else never
    base = collection_base(cls)
    return rules.get(base, never) if base else never
