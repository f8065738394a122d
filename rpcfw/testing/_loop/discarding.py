"""Discard objects without running any of their code: no ``finally``, no ``__exit__``, no ``__del__``.

This simulates a loss of power. Python has no call for it, but at the recursion limit it enters no function and resumes
no coroutine. So objects are released there.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Sequence
from typing import Any

Step = Callable[[], object]
"""A method in C, since no other can be called at the limit."""


def discard(running: Sequence[Step], kept: list[Any]) -> None:
    """Close coroutines, empty a list, and collect all that was only reachable from these. Other garbage is discarded in
    the same way, so collect it before.
    """
    trace, profile, hook = sys.gettrace(), sys.getprofile(), sys.unraisablehook
    sys.settrace(None)  # a debugger's trace functions could not run either, and Python would remove them
    if callable(profile):  # that of cProfile is written in C, and could not be set again
        sys.setprofile(None)
    sys.unraisablehook = id  # called for each refusal: a function in C that does nothing
    try:
        _at_the_limit([*running, kept.clear, gc.collect])
    finally:
        sys.unraisablehook = hook
        if callable(profile):
            sys.setprofile(profile)
        sys.settrace(trace)


def _at_the_limit(steps: Sequence[Step]) -> None:
    """Run the steps at a depth of the stack where no function can be called."""
    try:
        max((0,), key=_nothing)
    except RecursionError:
        for step in steps:
            try:  # noqa: SIM105  # contextlib.suppress is a function of Python's, and could not run
                step()
            except RecursionError:  # warned by a coroutine that is closed here
                pass
        return
    _at_the_limit(steps)


def _nothing(number: int) -> int:
    return number
