"""Simulates a power loss by destroying objects without running their cleanup code."""

# Cleanup code includes `finally` blocks, and `__exit__` and `__del__` methods.
# Python has no API for skipping it, but cannot enter a function or resume a coroutine at the recursion limit. The
# objects are therefore released at that stack depth.

import gc
import sys
from collections.abc import Callable, Sequence
from typing import Any

Step = Callable[[], object]
"""A cleanup step. It must be implemented in C, because Python functions cannot be called at the recursion limit."""


def discard(closers: Sequence[Step], objects: list[Any]) -> None:
    """Destroy a list of coroutines and other objects without running their `finally` blocks or finalizers.

    `closers` has the `close` method of each coroutine. `objects` has the objects to release, and is emptied.

    Call `gc.collect()` first. Otherwise, the finalizers of unrelated unreachable objects are skipped too.
    """
    trace = sys.gettrace()
    profile = sys.getprofile()
    hook = sys.unraisablehook
    sys.settrace(None)  # a debugger's trace functions could not run either, and Python would remove them
    # Remove a profile function for the same reason. cProfile's profiler stays in place: it is a C object that is not
    # callable, so `sys.setprofile` could not restore it.
    if callable(profile):
        sys.setprofile(None)
    sys.unraisablehook = id  # a C function that silently swallows each RecursionError
    try:
        _at_the_limit([*closers, objects.clear, gc.collect])
    finally:
        sys.unraisablehook = hook
        if callable(profile):
            sys.setprofile(profile)
        sys.settrace(trace)


def _at_the_limit(steps: Sequence[Step]) -> None:
    """Call each function at the maximum recursion depth, which prevents Python-level finalizers from running."""
    try:
        # Test whether C code can still call a Python function, as it does for a finalizer. If so, recurse further.
        max((0,), key=_nothing)
    except RecursionError:
        for step in steps:
            try:  # noqa: SIM105  # contextlib.suppress is Python code and cannot run here
                step()
            except RecursionError:  # raised when a closed coroutine emits a warning
                pass
        return
    _at_the_limit(steps)


def _nothing(number: int) -> int:
    return number
