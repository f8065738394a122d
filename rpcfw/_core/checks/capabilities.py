"""Tests whether an object has a capability that a base class or a `Flag` declares.

`isinstance` is not enough for objects that users pass in. It accepts ``Mock(spec=...)``, and rejects a wrapper that
forwards attributes with `__getattr__`.

Users' classes need none of the internal base classes. Keep `provides` and runtime-checkable protocols out of
ordinary calls, because they test each member.
"""

import functools
from typing import TypeGuard, cast

from rpcfw._core.hints import annotations_of


def inherits[T](value: object, base: type[T]) -> TypeGuard[T]:
    """Return whether an object's real class inherits from a base class. Mocks and wrappers do not count."""
    return issubclass(type(value), base)


def provides[T](value: object, base: type[T]) -> TypeGuard[T]:
    """Return whether an object has the members that a base class itself declares. Mocks and wrappers count."""
    return all(hasattr(value, name) for name in _members_of(cast(type, base)))


@functools.cache
def _members_of(base: type) -> list[str]:
    names = [*vars(base), *annotations_of(base)]
    return [name for name in names if not name.startswith("__")]


class Flag:
    """A mark on a function. It is stored as an attribute, so `functools.wraps` copies it to wrappers."""

    def __init__(self, attribute: str) -> None:
        self._attribute = attribute

    def set_on(self, function: object) -> None:
        """Mark a function."""
        setattr(function, self._attribute, True)

    def is_on(self, function: object) -> bool:
        """Return whether a function is marked."""
        # Compare with True, because an object's `__getattr__` may return a value for any name.
        return getattr(function, self._attribute, False) is True
