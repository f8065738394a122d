"""Queries about file descriptors: whether the process is running out of them, and whether a peer has hung up.

A new descriptor gets the lowest free number, so its number is a lower bound of how many are in use.
"""

from __future__ import annotations

import select

from rpcfw.transport.link import Link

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


_ENDS = getattr(select, "POLLRDHUP", 0) | getattr(select, "POLLHUP", 0) | getattr(select, "POLLERR", 0)
"""Linux has POLLRDHUP, for a peer that sends no more. Elsewhere only a completely closed link is detected."""


def is_hung_up(link: Link) -> bool:
    """Whether the peer has closed the link. There may still be unread data from it."""
    if link.is_closing():
        return True
    socket = link.get_extra_info("socket")
    if socket is None or not _ENDS:  # a link within this process, or a system without poll
        return False
    poll = select.poll()
    poll.register(socket.fileno(), _ENDS)
    return bool(poll.poll(0))
