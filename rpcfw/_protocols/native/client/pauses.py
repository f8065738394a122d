"""Timeouts that expire late, because this process did not run for a while.

What it waited for may have arrived meanwhile, unread. So a late timeout says nothing about the other side, and the wait
is repeated once.
"""

from __future__ import annotations

import asyncio

from rpcfw._core.runtime.deadlines import LATE_S


def came_late(timeout: asyncio.Timeout) -> bool:
    """Whether a time-out that has just expired did so late."""
    when = timeout.when()
    return when is not None and asyncio.get_running_loop().time() - when > LATE_S
