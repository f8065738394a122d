"""Distinguishes rpcfw's own middleware, whose behavior is known, from that of an application."""

from __future__ import annotations


def is_built_in(middleware: object) -> bool:
    """Return whether a middleware's class sets `_is_built_in`. Subclasses do not inherit it."""
    if "_is_built_in" not in vars(type(middleware)):
        return False
    return all(map(is_built_in, getattr(middleware, "scoped", ())))  # set by `only_for`
