"""Finds the functions that a method wraps, even if its decorators do not use `functools.wraps`."""

# Only attributes that Python code can read are followed. No property or `__getattr__` is called.

import contextlib
from collections import deque
from collections.abc import Iterator
from types import (
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

_MAX_OBJECTS = 5000
"""Limits the search, as a decorator may refer to a logger or a large cache."""
_LEAVES = (type, ModuleType, str, bytes, int, float, type(None))
# The only getters of C classes that are called: for attributes, a wrapped function and a closure's variable.
_GETTERS = ("__dict__", "__wrapped__", "cell_contents")


def wrapped_by(outermost: Any, *, not_through: Any = None) -> Iterator[tuple[Any, ...]]:
    """Find the functions and descriptors that an object wraps, directly or indirectly."""
    # The search is breadth-first.
    # For each one, yield a tuple of the wrappers that lead to it, ending with the callable or descriptor itself.
    # `not_through` is an object to skip, such as the service instance, whose attributes lead to unrelated functions.
    seen = {id(outermost), id(not_through)}
    waiting: deque[tuple[Any, tuple[Any, ...]]] = deque([(outermost, ())])
    while waiting:
        holder, layers = waiting.popleft()
        if callable(holder) or hasattr(type(holder), "__get__"):
            layers = (*layers, holder)
            yield layers
        for held in _held_by(holder):
            if len(seen) < _MAX_OBJECTS and id(held) not in seen and not issubclass(type(held), _LEAVES):
                seen.add(id(held))
                waiting.append((held, layers))


def _held_by(holder: Any) -> list[Any]:
    """Return the objects that `holder` refers to.

    These are the variables that a function uses, the items of a container, or the attributes of any other object.
    """
    kind: Any = type(holder)
    if kind is MethodType:
        return [holder.__func__]
    if kind is FunctionType:
        # Python creates this function, which refers to all methods of its class.
        if holder.__name__ == "__annotate__":
            return []
        # Do not follow the globals of rpcfw's own wrappers. They include the table in `guards`, which would lead to
        # every guarded function of the program.
        is_own = str(holder.__globals__.get("__name__")).startswith("rpcfw._core.interface.")
        named = () if is_own else map(holder.__globals__.get, holder.__code__.co_names)
        return [*(holder.__closure__ or ()), vars(holder), holder.__defaults__, holder.__kwdefaults__, *named]
    held: list[Any] = []
    for cls in kind.__mro__:
        # Call the methods of the built-in class, so that no code of a subclass runs.
        if cls in (dict, MappingProxyType):
            held += cls.values(holder)
        elif cls in (list, tuple, set, frozenset, deque):
            held += cls.__iter__(holder)
        for name, slot in vars(cls).items():
            if type(slot) is MemberDescriptorType or (
                type(slot) is GetSetDescriptorType and name in _GETTERS
            ):
                with contextlib.suppress(AttributeError, ValueError):  # the slot is empty
                    held.append(slot.__get__(holder))
    return held
