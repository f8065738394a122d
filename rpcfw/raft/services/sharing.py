"""Finds the mutable objects that a state holds in several places, so that a snapshot restores each as one object.

A column has all values at one path, such as `orders{}.items[]`. Walking by columns keeps the loops in C.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import operator
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

Link = tuple[str, int, str, int]
"""The column and position of an object, and those of another place that holds it."""
_DICT, _LIST = "{}", "[]"


def _steps(cls: Any) -> list[str]:
    if issubclass(cls, dict):
        return [_DICT]
    if issubclass(cls, list | tuple | collections.deque):
        return [_LIST]
    if dataclasses.is_dataclass(cls):
        return [f".{field.name}" for field in dataclasses.fields(cls)]
    return [f".{name}" for name in getattr(cls, "__struct_fields__", getattr(cls, "model_fields", ()))]


def _is_mutable(cls: Any) -> bool:
    return cls.__hash__ is None or (
        hasattr(cls, "__dataclass_params__") and not cls.__dataclass_params__.frozen
    )


def _of_classes(values: list[Any], classes: set[type], accepts: Callable[[Any], bool]) -> list[Any]:
    chosen = set(filter(accepts, classes))
    return values if chosen == classes else [each for each in values if type(each) in chosen]


class Columns:
    """The columns of a state that contain containers or messages."""

    def __init__(self, attributes: dict[str, Any]) -> None:
        self._attributes = attributes
        self._values: dict[str, list[Any]] = {}
        self._classes: dict[str, set[type]] = {}
        self._owners: dict[str, tuple[str, list[Any]]] = {}
        pending = [(name, [value]) for name, value in attributes.items()]
        while pending:
            path, values = pending.pop()
            steps = {cls: _steps(cls) for cls in set(map(type, values))}
            if not (any(steps.values()) or any(map(_is_mutable, steps))):
                continue
            self._values[path], self._classes[path] = values, {*steps}
            for step in sorted({*itertools.chain(*steps.values())}):
                owners = _of_classes(
                    values, {*steps}, {cls for cls in steps if step in steps[cls]}.__contains__
                )
                self._owners[path + step] = step, owners
                if step[0] == ".":
                    items = [*map(getattr, owners, itertools.repeat(step[1:]), itertools.repeat(None))]
                else:
                    views = map(operator.methodcaller("values"), owners) if step == _DICT else owners
                    items = [*itertools.chain.from_iterable(views)]
                pending.append((path + step, items))

    def links(self) -> list[Link]:
        """Return the places that share a mutable object."""
        paths = [path for path, classes in self._classes.items() if any(map(_is_mutable, classes))]
        columns = [_of_classes(self._values[path], self._classes[path], _is_mutable) for path in paths]
        if len({*map(id, itertools.chain(*columns))}) == sum(map(len, columns)):
            return []
        counts = collections.Counter(map(id, itertools.chain(*columns)))
        first: dict[int, tuple[str, int]] = {}
        links: list[Link] = []
        for path in sorted(
            paths, key=lambda path: not self._has_tuple_owner(path)
        ):  # a tuple keeps its items
            for at, identity in enumerate(map(id, self._values[path])):
                if counts.get(identity, 0) > 1 and (place := first.setdefault(identity, (path, at))) != (
                    path,
                    at,
                ):
                    links.append((*place, path, at))
        return links

    def _has_tuple_owner(self, path: str) -> bool:
        return path.endswith(_LIST) and any(issubclass(cls, tuple) for cls in self._classes[path[:-2]])

    def link(self, links: list[Link]) -> Iterator[str]:
        """Make places share their objects again, and yield the columns in which that is impossible."""
        places: dict[str, list[tuple[Any, Any]]] = {}
        for source, source_at, path, at in links:
            with contextlib.suppress(LookupError, TypeError, ValueError):  # the types may have changed
                if path not in places:
                    places[path] = self._places(path)
                shared, (owner, key) = self._values[source][source_at], places[path][at]
                if type(shared) is type(self._values[path][at]):
                    if path in self._attributes or path.endswith((_DICT, _LIST)):
                        owner[key] = shared
                    elif isinstance(owner, msgspec.Struct):
                        msgspec.structs.force_setattr(owner, key, shared)
                    else:
                        object.__setattr__(owner, key, shared)
                    continue
            yield path

    def _places(self, path: str) -> list[tuple[Any, Any]]:
        if path in self._attributes:
            return [(self._attributes, path)]
        step, owners = self._owners[path]
        if step[0] == ".":
            return [(owner, step[1:]) for owner in owners]
        return [(owner, key) for owner in owners for key in (owner if step == _DICT else range(len(owner)))]

    def changed_in(self, restored: Columns) -> dict[str, str]:
        """Return the columns whose classes a snapshot does not preserve, with the name of one such class."""
        lost = {path: classes - restored._classes.get(path, set()) for path, classes in self._classes.items()}
        return {path: cls.__name__ for path in lost for cls in lost[path] if cls is not tuple and _steps(cls)}
