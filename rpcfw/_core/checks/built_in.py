"""Distinguishes rpcfw's own middleware, whose behavior is known, from that of an application."""

from rpcfw._core.checks.capabilities import Flag
from rpcfw._core.checks.scopes import inside_only_for

SETTLES_RESULTS = Flag("_rpcfw_settles_results")
"""Marks a middleware function that never changes a result, and only waits after the result is encoded."""


def is_built_in_class(middleware: object) -> bool:
    """Return whether a middleware's class sets `_is_built_in`. Subclasses do not inherit it."""
    return "_is_built_in" in vars(type(middleware))


def is_built_in(middleware: object) -> bool:
    """Return whether a middleware is built in, including any middleware that it wraps."""
    return is_built_in_class(middleware) and all(map(is_built_in, inside_only_for(middleware) or ()))
