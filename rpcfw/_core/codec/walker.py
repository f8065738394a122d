"""`Walker`, which converts selected parts of a value by following its declared type."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, get_args, get_origin

from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.problems import PlacedError, mismatch
from rpcfw._core.codec.structure import LISTS, SCALARS, bare, is_union, shape_of
from rpcfw._core.codec.unions import Selector
from rpcfw._core.hints import MAPS, SETS
from rpcfw._core.hints.shape import Field, sort_of

Convert = Callable[[Any], Any]


def same(value: Any) -> Any:
    """Return the value unchanged."""
    return value


def at(step: str, convert: Convert, value: Any) -> Any:
    """Convert a part of a value, and prepend `step` to the path of a PlacedError."""
    try:
        return convert(value)
    except PlacedError as error:
        raise error.within(step) from None


class Walker:
    """Builds functions that copy a value and convert some of its parts. The functions raise PlacedError.

    A subclass selects the parts in `of`. By default, a part without the declared structure is left unchanged.
    """

    keeps_classes = False
    """Whether tuples and sets are created as declared. Otherwise they become lists."""
    rejects_objects = False
    """Whether an object in place of a collection or of a union's members is an error, because it cannot be filtered."""

    def __init__(self) -> None:
        self._built: list[tuple[Any, Convert]] = []

    def of(self, declared: Any) -> Convert:
        """Return the function for a type: `same`, a conversion, or the result of `inside`."""
        raise NotImplementedError

    def inside(self, declared: Any) -> Convert:
        """Return a function that converts the items, fields or members of a type."""
        declared = bare(declared)
        for other, convert in self._built:
            if other == declared:
                return convert
        build = functools.cache(lambda: self._build(declared))  # on first use, as the type may be recursive
        self._built.append((declared, lambda value: build()(value)))  # noqa: PLW0108
        return self._built[-1][1]

    def field(self, owner: Any, field: Field) -> Convert:
        """Return the function for a field of a class."""
        return self.of(field.type)

    def record(self, declared: Any) -> Convert:
        """Return the function for a message class, whose data is a dict or a list."""
        shape = shape_of(declared)
        converters = [self.field(declared, field) for field in shape.fields]
        if shape.is_wrapper:
            return converters[0]
        if shape.layout == "array":
            return _positions(self, [same] * bool(shape.tag) + converters, list)
        steps = {
            name: convert
            for field, convert in zip(shape.fields, converters, strict=True)
            for name in (*field.aliases, field.name)
            if convert is not same
        }

        def convert_fields(value: Any) -> Any:
            if not isinstance(value, dict):
                return value
            return value | {name: at(f".{name}", steps[name], value[name]) for name in steps if name in value}

        return convert_fields

    def union(self, declared: Any) -> Convert:
        """Return the function for a union."""
        selector = Selector(declared)
        converters = [*map(self.of, selector.members)]

        def convert_member(value: Any) -> Any:
            place = selector.select(value)
            return (
                self.unfit("one of the types in the union", value)
                if place is None
                else converters[place](value)
            )

        return convert_member

    def key(self, declared: Any) -> Convert:
        """Return the function for the keys of a dict."""
        return same

    def unfit(self, expected: str, value: Any) -> Any:
        """Return a part that does not have the declared structure, or raise PlacedError."""
        if self.rejects_objects and type(value) not in SCALARS:
            raise mismatch(expected, value)
        return value

    def _build(self, declared: Any) -> Convert:
        target, arguments = get_origin(declared) or declared, get_args(declared)
        if is_union(declared):
            return self.union(declared)
        if sort_of(target):
            return self.record(declared)
        if target in MAPS and arguments:
            return _entries(self, self.key(arguments[0]), self.of(arguments[1]))
        if target is not tuple and target not in LISTS:
            return same
        cls = target if target in (tuple, frozenset) else set if target in SETS else list
        cls = cls if self.keeps_classes else list
        if target is tuple and arguments and Ellipsis not in arguments:
            return _positions(self, [*map(self.of, arguments)], cls)
        return _items(self, self.of(arguments[0]) if arguments else same, cls)


def _items(walker: Walker, convert: Convert, cls: Any) -> Convert:
    def convert_items(value: Any) -> Any:
        items = value if type(value) is list else items_of(value)
        if items is None:
            return walker.unfit("a list", value)
        converted: list[Any] = []
        try:
            converted.extend(map(convert, items))
        except PlacedError as error:
            raise error.within(f"[{len(converted)}]") from None
        return converted if cls is list else cls(converted)

    return convert_items


def _positions(walker: Walker, converters: list[Convert], cls: Any) -> Convert:
    def convert_positions(value: Any) -> Any:
        items = items_of(value)
        if items is None or len(items) > len(converters):
            return walker.unfit(f"{len(converters)} values", value)
        return cls(at(f"[{place}]", converters[place], item) for place, item in enumerate(items))

    return convert_positions


def _entries(walker: Walker, convert_key: Convert, convert: Convert) -> Convert:
    def convert_entries(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return walker.unfit("a dict", value)
        converted = {}
        for key, part in value.items():
            try:
                converted[convert_key(key)] = convert(part)
            except PlacedError as error:
                raise error.within(f"[{key!r}]") from None
        return converted

    return convert_entries
