"""Asks the system whether the peer has closed a link. The loop only knows after its next iteration."""

from __future__ import annotations

import select

from rpcfw.transport.link import Link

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
