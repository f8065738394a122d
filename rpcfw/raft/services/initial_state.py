"""Checks that the state of a replicated service behaves the same after it is restored from a snapshot."""

import copy
import dataclasses
import functools
from collections import deque
from collections.abc import Container, Iterable, Mapping, MutableMapping, MutableSequence, MutableSet
from typing import Any

from rpcfw._core.interface.dependencies import warn_once
from rpcfw.errors import InterfaceError

_CONSTANTS = "__rpcfw_constants__"
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_MISSING = object()


class _Difference(Exception):
    """A problem with a value. The path is built while the exception propagates, so a passing check builds none."""

    path = ""
    # A prefix for the message if two paths lead to the same object: the first path, followed by " and ".
    other = ""


def record_constants(cls: type, annotated: Container[str]) -> None:
    """Remember the mutable class attributes that have no annotation. Raise `InterfaceError` for an empty one."""
    constants = {}
    attributes = {name: value for base in cls.__mro__[::-1] for name, value in vars(base).items()}
    for name, value in attributes.items():
        is_container = isinstance(value, MutableMapping | MutableSequence | MutableSet)
        may_change = is_container or (is_unhashable(value.__class__) and field_names(value.__class__))
        if may_change and name not in annotated and not name.startswith("__"):
            message = (
                f"{cls.__name__}.{name} has no annotation, so snapshots do not store it; "
                "annotate it with its type if it is state, or with ClassVar if it is a constant"
            )
            if is_container and not value:
                raise InterfaceError(message)
            warn_once(message)
            constants[name] = _contents(value)
    setattr(cls, _CONSTANTS, constants)


def changed_constants(cls: type) -> list[str]:
    """Return the names of the unannotated, mutable class attributes that changed after the class was declared."""
    constants = getattr(cls, _CONSTANTS)
    return sorted(name for name in constants if _contents(getattr(cls, name, None)) != constants[name])


def _contents(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Return a copy for comparisons. Unlike `deepcopy`, it keeps objects that are compared by identity."""
    if isinstance(value, MutableSet | bytearray):
        return copy.copy(value)
    if id(value) in parents or (parts := _parts(value)) is None:
        # Lists compare their items by identity first, so that even NaN equals itself.
        return [value]
    return [(key, _contents(part, (*parents, id(value)))) for key, part in parts]


def check_restored(name: str, value: Any, restored: Any, seen: dict[int, Any]) -> None:
    """Raise `InterfaceError` if a snapshot changes a value or its type, or separates references to one object.

    Args:
        name: the value's name in error messages.
        value: the current value.
        restored: the same value after a snapshot was saved and loaded.
        seen: the mutable objects that were already checked. Pass the same dict, initially empty, for each attribute.
    """
    try:
        _compare(value, restored, seen, (name, value))
    except _Difference as found:
        raise InterfaceError(f"{found.other}{name}{found.path} {found}") from None


def _compare(value: Any, restored: Any, seen: dict[int, Any], root: tuple[str, Any]) -> None:
    kind, other = value.__class__, restored.__class__
    if kind is other:
        if kind in _SCALARS and value != restored and value == value:  # NaN differs from itself
            raise _Difference(
                "has another value after a snapshot; do not change it in a validator or __post_init__"
            )
    elif restored is _MISSING:
        raise _Difference("is missing after a snapshot; correct its annotation")
    # An int is valid for `float`, and a tuple for `Sequence`.
    # Any other class may only change if it is hashable and the values are equal, as with a subclass of `str`.
    elif kind not in (int, tuple) and (kind.__hash__ is None or (value == restored) is not True):
        raise _Difference(
            f"is a {kind.__name__}, but a snapshot restores it as a {other.__name__}; "
            f"assign a plain {other.__name__} instead"
        )
    if is_unhashable(kind):
        if id(value) in seen:
            first_root, first_copy = seen[id(value)]
            if first_copy is restored:
                return
            found = _Difference(
                "are the same object, but a snapshot restores them as two; assign a separate object to each"
            )
            found.other = f"{_find(value, *first_root)} and "
            raise found
        seen[id(value)] = root, restored
    if parts := _parts(value):
        copies = restored if other is dict else dict(_parts(restored) or ())
        for key, part in parts:
            copied = copies.get(key, _MISSING)
            if part.__class__ not in _SCALARS or part != copied:
                try:
                    _compare(part, copied, seen, root)
                except _Difference as found:
                    found.path = _selector(value, key) + found.path
                    raise


def _find(wanted: Any, path: str, value: Any) -> str:
    """Return the path of the first reference to an object, or an empty string."""
    paths = (_find(wanted, path + _selector(value, key), part) for key, part in _parts(value) or ())
    return path if value is wanted else next(filter(None, paths), "")


def _selector(value: Any, key: Any) -> str:
    return f".{key}" if isinstance(key, str) and not isinstance(value, Mapping) else f"[{key!r}]"


def _parts(value: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the items or fields of a value, each with its key, index or name. Return None for other values."""
    if isinstance(value, (list, tuple)):
        return enumerate(value)
    if names := field_names(value.__class__):
        return [(name, getattr(value, name, None)) for name in names]
    if isinstance(value, deque):
        # Treat the limit as a field, because `==` ignores it.
        return [("maxlen", value.maxlen or 0), *enumerate(value)]
    return value.items() if isinstance(value, (dict, Mapping)) else None


@functools.lru_cache(maxsize=1024)
def is_unhashable(cls: Any) -> bool:
    """Return whether the instances of a class are unhashable because they can change."""
    # A mutable msgspec Struct inherits a `__hash__` that raises an error, so check its options instead.
    config = getattr(cls, "__struct_config__", None)
    return cls.__hash__ is None or bool(
        config and config.eq and not config.frozen and "__hash__" not in vars(cls)
    )


@functools.lru_cache(maxsize=1024)
def field_names(cls: Any) -> tuple[str, ...]:
    """Return the fields of a dataclass, attrs class, Struct or pydantic model. Other classes have none."""
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(field.name for field in cls.__attrs_attrs__)
    return tuple(getattr(cls, "__struct_fields__", None) or getattr(cls, "model_fields", ()))
