"""The state of objects whose base class may be compiled, for copies: Python does not find the fields of a type in C."""

from __future__ import annotations

import functools
from types import MemberDescriptorType
from typing import Any


def state_of(thing: Any, plain: type) -> tuple[dict[str, Any] | None, dict[str, Any]]:
    """What ``__getstate__`` returns: the object's dictionary, and its slots. `plain` is its base class in Python."""
    cls: Any = type(thing)
    slots = {name: getattr(thing, name) for name in _slots(cls, plain) if hasattr(thing, name)}
    return getattr(thing, "__dict__", None), slots


@functools.lru_cache(maxsize=1024)
def _slots(cls: type, plain: type) -> tuple[str, ...]:
    classes = [vars(each) for each in (*cls.__mro__, plain) if "__slots__" in vars(each)]
    return tuple({name: None for own in classes for name in own if type(own[name]) is MemberDescriptorType})
