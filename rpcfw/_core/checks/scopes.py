"""Finds the middleware inside an `only_for` wrapper, for code that inspects a list of middleware."""

from collections.abc import Sequence
from typing import Any


def inside_only_for(middleware: Any, method: object = None) -> Sequence[Any] | None:
    """Return the middleware that a result of `only_for` wraps, or None for any other middleware.

    If you pass a `MethodSpec` that the wrapper does not select, the result is empty. Nested wrappers stay wrapped.
    """
    # Attributes are tested instead of the class, so that a proxy object cannot hide a `Login` inside its `only_for`.
    if method is None:
        return getattr(middleware, "scoped", None)
    scoped_at = getattr(middleware, "scoped_at", None)
    return None if scoped_at is None else scoped_at(method)
