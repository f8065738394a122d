"""Finds the functions behind a decorated method, also where decorators do not use `functools.wraps`.

A decorator has to keep the function somewhere: in a closure, an attribute, a container or a global. This module follows
those references, and runs none of the objects' code. `markers` decides what the functions mean.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator
from types import FunctionType, MethodType, ModuleType
from typing import Any

_MAX_OBJECTS = 5000
"""A decorator may refer to a logger or a cache, and through these to the whole program."""


def wrapped_by(outermost: Any, *, not_through: Any = None) -> Iterator[tuple[Any, ...]]:
    """Each function or descriptor that an object refers to, nearest first, after those that lead to it."""
    seen = {id(outermost), id(not_through)}
    waiting: deque[tuple[Any, tuple[Any, ...]]] = deque([(outermost, ())])
    while waiting:
        holder, layers = waiting.popleft()
        if hasattr(type(holder), "__get__"):  # only descriptors can be methods
            layers = (*layers, holder)
            yield layers
        for held in _held_by(holder):
            if len(seen) < _MAX_OBJECTS and id(held) not in seen and _may_hold_a_function(held):
                seen.add(id(held))
                waiting.append((held, layers))


def _held_by(holder: Any) -> list[Any]:
    if type(holder) is MethodType:
        return [holder.__func__]
    if type(holder) is not FunctionType:
        return gc.get_referents(holder)
    return [
        *gc.get_referents(*holder.__closure__ or ()),
        *vars(holder).values(),
        holder.__defaults__,
        holder.__kwdefaults__,
        *map(holder.__globals__.get, holder.__code__.co_names),
    ]


def _may_hold_a_function(held: Any) -> bool:
    return gc.is_tracked(held) and not issubclass(type(held), type | ModuleType)
