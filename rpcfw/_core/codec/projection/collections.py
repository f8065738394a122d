"""Projections of lists, sets, tuples and dicts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter
from typing import Any

from rpcfw._core.codec.plain import converter_of
from rpcfw._core.codec.projection.projection import (
    Look,
    Projection,
    holds_messages,
    look_at,
    mismatch,
    reduced,
    refuse,
)

Make = Callable[[Any], Projection]
"""Returns the projection of a type. It may not be complete yet."""


def fill_array(made: Projection, arguments: tuple[Any, ...], of: Make) -> None:
    """Set up a `Projection` to strip undeclared fields from the items of a list, set or variable-length tuple."""
    made.form = "array"
    look: Look | None = None
    made.reduce = _items_of
    if arguments and holds_messages(arguments[0]):
        item = of(arguments[0])
        look, made.items = _look_at_items(item), item.only
        made.reduce = lambda value: [
            reduced(item, part, f"[{place}]") for place, part in enumerate(_items_of(value))
        ]
    made.looks.update(dict.fromkeys((list, tuple, set, frozenset), look))


def _look_at_items(item: Projection) -> Look:
    """Return a function that tests whether every item of a collection can be encoded as it is, with no fields removed.

    If the declared item type is one class with no nested objects, only the class of each item is checked.
    """
    looks, only = item.looks, item.only

    def look_at_class(items: Iterable[Any]) -> bool:
        for part in items:  # noqa: SIM110  # a generator would take twice as long, for each call
            if type(part) is not only:
                return False
        return True

    def look(items: Iterable[Any]) -> bool:
        for part in items:
            inner = looks.get(type(part), refuse)
            if inner is not None and not inner(part):
                return False
        return True

    return look if only is None else look_at_class


def fill_tuple(made: Projection, arguments: tuple[Any, ...], of: Make) -> None:
    """Set up a `Projection` to strip undeclared fields from each element of a fixed-length tuple."""
    made.form = "array"
    parts = [(place, of(part)) for place, part in enumerate(arguments) if holds_messages(part)]

    def reduce(value: Any) -> Any:
        items = list(_items_of(value))
        if len(items) != len(arguments):
            raise mismatch(f"{len(arguments)} values", value)
        for place, part in parts:
            items[place] = reduced(part, items[place], f"[{place}]")
        return items

    made.reduce = reduce
    look = look_at([(itemgetter(place), part) for place, part in parts]) if parts else None
    made.looks.update(dict.fromkeys((tuple, list), look))


def fill_map(made: Projection, arguments: tuple[Any, ...], of: Make) -> None:
    """Set up a `Projection` to strip undeclared fields from the entries of a dict."""
    made.form = "map"
    look: Look | None = None
    made.reduce = _map_of
    if arguments and holds_messages(arguments[1]):
        part = of(arguments[1])
        look_at_items = _look_at_items(part)
        look = lambda value: look_at_items(value.values())  # noqa: E731  # a def would redefine `look`
        made.reduce = lambda value: {
            key: reduced(part, inner, f"[{key!r}]") for key, inner in _map_of(value).items()
        }
    made.looks[dict] = look


def _items_of(value: Any) -> Iterable[Any]:
    if isinstance(value, list | tuple | set | frozenset):
        return value
    convert = None if isinstance(value, str | bytes | Mapping) else converter_of(value.__class__)
    items = convert(value) if convert else None
    if not isinstance(items, list):
        raise mismatch("a list", value)
    return items


def _map_of(value: Any) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise mismatch("a dict", value)
    return value
