"""Copies the buffers in the results of a batch, because the next batch may overwrite them.

An object that the service keeps is not copied, because its caller may have loaded it to modify it. Only its reference
count distinguishes it from an object that was created for this batch.
"""

from __future__ import annotations

import array
import sys
from collections import Counter
from typing import Any

from rpcfw._core.snapshot import SCALARS, UNSENT, copier_of, slots_of, snapshot

_MAX_DEPTH = 16
_IMMUTABLE = frozenset({*SCALARS, bytes})


def with_own_buffers(results: Any) -> list[Any]:
    """Return the items of a sequence, with copies of their buffers and of the new objects that occur twice."""
    items = [*results]
    places = Counter(map(id, items))
    return [
        _own(item, is_new, 0, is_shared=places[id(item)] > 1)
        for item, is_new in zip(items, _are_new(items), strict=True)
    ]


def _own(result: Any, is_new: bool, depth: int, *, is_shared: bool = False) -> Any:
    kept: list[Any] = []
    return (
        snapshot(result, UNSENT, kept=kept) if _needs_copy(result, is_new, kept, depth, is_shared) else result
    )


def _needs_copy(value: Any, is_new: bool, kept: list[Any], depth: int, is_shared: bool) -> bool:
    """Return whether a value is a buffer, or a new object that has one or is shared. Add other objects to `kept`."""
    numpy = sys.modules.get("numpy")
    arrays = getattr(numpy, "ndarray", ()), getattr(numpy, "void", ())
    if isinstance(value, (memoryview, bytearray, array.array, *arrays)):
        return True
    if is_new and depth < _MAX_DEPTH:
        if copier_of(Any)[type(value)] is None:
            _replace_buffers(getattr(value, "__dict__", None), depth + 1)
        else:
            parts = _parts(value)
            pairs = zip(parts, _are_new(parts), strict=True) if parts else ()
            if sum(_needs_copy(*pair, kept, depth + 1, is_shared) for pair in pairs) or is_shared:
                return True
    kept.append(value)
    return False


def _replace_buffers(state: Any, depth: int) -> None:
    """Replace the buffers in the attributes of a new object that cannot be copied."""
    if type(state) is dict:
        parts = [*state.values()]
        for name, part, is_new in zip([*state], parts, _are_new(parts), strict=True):
            state[name] = _own(part, is_new, depth)


def _parts(value: Any) -> list[Any]:
    parts: Any = value.values() if isinstance(value, dict) else value
    if not isinstance(value, dict | list | tuple):
        slots = (
            getattr(value, slot.__name__, None)
            for slot in slots_of(type(value))
            if slot.__name__ != "__dict__"
        )
        parts = [*getattr(value, "__dict__", {}).values(), *slots]
    return [part for part in parts if type(part) not in _IMMUTABLE]


def _are_new(parts: list[Any]) -> list[bool]:
    """Return whether only this list and the container that it was read from refer to each object."""
    (once,), counts = map(sys.getrefcount, [object()]), [*map(sys.getrefcount, parts)]
    places = Counter(map(id, parts))
    return [count < once + 2 * places[id(part)] for part, count in zip(parts, counts, strict=True)]
