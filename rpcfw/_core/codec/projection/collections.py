"""Removes undeclared fields from the objects in lists, sets, tuples and dicts before they are sent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter
from typing import Any

from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.problems import mismatch
from rpcfw._core.codec.projection.projection import (
    Predicate,
    Projection,
    Purpose,
    always_false,
    fields_predicate,
    reduced,
)
from rpcfw._core.codec.pydantic_types import holds_encoded, is_datetime
from rpcfw._core.codec.structure import bare

Make = Callable[[Any, Purpose], Projection]
"""A function that returns the `Projection` for a type. For a recursive type, the result may be incomplete."""


def fill_array(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from the items of a list, set or variable-length tuple."""
    predicate: Predicate | None = None
    made.reduce = _items_of
    if arguments and purpose.may_change(arguments[0]):
        item = of(arguments[0], purpose)
        predicate, made.items = _items_predicate(item), item.only
        made.reduce = lambda value: [
            reduced(item, part, f"[{place}]") for place, part in enumerate(_items_of(value))
        ]
    made.predicates.update(dict.fromkeys((list, tuple, set, frozenset), predicate))


def _items_predicate(item: Projection) -> Predicate:
    """Return a function that checks whether all items of a collection can be encoded without removing any fields."""
    # If the declared item type is one class with no nested objects, only the class of each item is checked.
    predicates, only = item.predicates, item.only

    def all_have_class(items: Iterable[Any]) -> bool:
        for part in items:  # noqa: SIM110  # a generator would take twice as long, for each call
            if type(part) is not only:
                return False
        return True

    def predicate(items: Iterable[Any]) -> bool:
        for part in items:
            inner = predicates.get(type(part), always_false)
            if inner is not None and not inner(part):
                return False
        return True

    return predicate if only is None else all_have_class


def fill_tuple(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from each element of a fixed-length tuple."""
    parts = [(place, of(part, purpose)) for place, part in enumerate(arguments) if purpose.may_change(part)]

    def reduce(value: Any) -> Any:
        items = list(_items_of(value))
        if len(items) != len(arguments):
            raise mismatch(f"{len(arguments)} values", value)
        for place, part in parts:
            items[place] = reduced(part, items[place], f"[{place}]")
        return items

    made.reduce = reduce
    predicate = fields_predicate([(itemgetter(place), part) for place, part in parts]) if parts else None
    made.predicates.update(dict.fromkeys((tuple, list), predicate))


def fill_map(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from the entries of a dict."""
    predicate: Predicate | None = None
    made.reduce = _map_of
    if arguments and purpose.may_change(arguments[1]):
        part = of(arguments[1], purpose)
        items_pass = _items_predicate(part)
        predicate = lambda value: items_pass(value.values())  # noqa: E731  # a def would redefine `predicate`
        made.reduce = lambda value: {
            key: reduced(part, inner, f"[{key!r}]") for key, inner in _map_of(value).items()
        }
    # The keys may have a serializer, or a UTC offset that must be stored.
    if arguments and (
        holds_encoded(arguments[0]) or (purpose is Purpose.STORE and is_datetime(bare(arguments[0])))
    ):
        keys, reduce_values, predicate = of(arguments[0], purpose), made.reduce, always_false
        made.reduce = lambda value: {reduced(keys, key): part for key, part in reduce_values(value).items()}
    made.predicates[dict] = predicate


def _items_of(value: Any) -> Iterable[Any]:
    items = items_of(value)
    if items is None:
        raise mismatch("a list", value)
    return items


def _map_of(value: Any) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise mismatch("a dict", value)
    return value
