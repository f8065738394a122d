"""Remembers what was written above each ``def`` of a class, for when the class does not lead to that function.

A decorator may keep it where `wrappers` does not look, or a mock may stand in its place. Its login rule holds anyway.
"""

from __future__ import annotations

import inspect
import traceback
import weakref
from types import FunctionType
from typing import Any

from rpcfw._core.interface.wrappers import wrapped_by
from rpcfw.errors import InterfaceError

_defs: dict[tuple[str, str], weakref.WeakKeyDictionary[FunctionType, tuple[Any, ...]]] = {}
"""By module and qualified name. A function that makes classes gives several of one name."""


def remember(marker: Any, marked: Any) -> None:
    """Note that a marker stands above a ``def`` in the body of its class, perhaps with decorators between them."""
    running = {frame.f_code.co_qualname for frame, _ in traceback.walk_stack(inspect.currentframe())}
    for *_, function in wrapped_by(marked):
        if type(function) is FunctionType and function.__code__.co_qualname.rpartition(".")[0] in running:
            name = (function.__globals__.get("__name__", ""), function.__code__.co_qualname)
            same = _defs.setdefault(name, weakref.WeakKeyDictionary())
            same[function] = (marker, *same.get(function, ()))
            return


def remembered(cls: type, attribute: str) -> tuple[Any, ...]:
    """The markers above the ``def`` of this name. Raises InterfaceError if classes of this name differ in them."""
    qualname = f"{cls.__qualname__}.{attribute}"
    known: list[tuple[Any, ...]] = [*_defs.get((cls.__module__, qualname), {}).values()]
    first, *others = known or [()]
    if any(other != first for other in others):
        raise InterfaceError(
            f"the markers of {qualname} are not known: a decorator or a mock hides its function, and classes of this "
            "name have different ones; use functools.wraps in the decorator, or mock the method on the object"
        )
    return first
