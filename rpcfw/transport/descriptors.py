"""The limit of open file descriptors, and whether it is almost reached.

A new descriptor gets the lowest free number, so its number is a lower bound of how many are in use.
"""

from __future__ import annotations

_MOST_KEPT = 100
"""Descriptors reserved for handlers; with a low limit, an eighth of it."""


def descriptor_limit() -> int | None:
    """The limit of descriptors of this process; None if there is none or the system has no such limit."""
    try:
        import resource
    except ImportError:
        return None
    soft: int = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return None if soft == resource.RLIM_INFINITY else soft


def is_among_last(descriptor: int) -> bool:
    """Whether only the reserved descriptors are left after this one."""
    limit = descriptor_limit()
    return limit is not None and descriptor >= limit - min(_MOST_KEPT, limit // 8)
