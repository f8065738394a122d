"""Checks that the initial state of a replicated service behaves the same after it is restored from a snapshot."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import msgspec

from rpcfw.errors import InterfaceError


def check_restored(name: str, value: Any, restored: Any, seen: dict[int, str]) -> None:
    """Raise `InterfaceError` if a snapshot changes the type of a value, or separates references to one object.

    Args:
        name: the value's name in error messages.
        value: the initial value.
        restored: the same value after a snapshot was saved and loaded.
        seen: the names of the mutable objects that were already checked, by their identity.
    """
    kind, restored_kind = value.__class__, restored.__class__
    if kind is not restored_kind and kind not in (int, tuple):  # these are valid for `float` and `Sequence`
        raise InterfaceError(
            f"{name} is a {kind.__name__}, but a snapshot restores it as a {restored_kind.__name__}; "
            f"assign a plain {restored_kind.__name__} instead"
        )
    if kind.__hash__ is None and seen.setdefault(id(value), name) != name:
        raise InterfaceError(
            f"{seen[id(value)]} and {name} are the same object, but a snapshot restores them as two; "
            "assign a separate object to each"
        )
    restored_parts = _parts(restored)
    for path, part in _parts(value).items():
        if path in restored_parts:
            check_restored(name + path, part, restored_parts[path], seen)


def _parts(value: Any) -> dict[str, Any]:
    """Return the items or fields of a value, by the expression that selects each."""
    if isinstance(value, Mapping):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, list | tuple):
        return {f"[{index}]": item for index, item in enumerate(value)}
    if isinstance(value, msgspec.Struct):
        names = list(value.__struct_fields__)
    elif dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    else:
        names = list(getattr(type(value), "model_fields", ()))  # a pydantic model
    return {f".{name}": getattr(value, name) for name in names}
