"""Proposed commands that wait for their entries to be applied, and the results for their callers.

A command has run when its entry is applied, and never will when another entry is applied at its index. When the
leadership is lost neither may be known for a while.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any

import rpcfw
from rpcfw.raft.core import Entry
from rpcfw.raft.member_options import MemberOptions

_BUSY_S = 0.05
_ENTRY_BYTES = 256
"""What a command takes beside its data, about."""


class Proposals:
    """The commands that this member has proposed.

    Attributes:
        waiting: by the index of their entries: the entry's term, the size, and the caller's future.
    """

    def __init__(self, options: MemberOptions) -> None:
        self.waiting: dict[int, tuple[int, int, asyncio.Future[Any]]] = {}
        self._options = options
        self._bytes = 0

    def check(self, size: int) -> None:
        """Refuse a command that there is no room for. Raises RpcError."""
        options = self._options
        if size > options.max_command_bytes:
            raise rpcfw.RpcError(
                rpcfw.Code.INVALID_ARGUMENT,
                f"a command of {size} bytes is too large: at most max_command_bytes={options.max_command_bytes}",
                executed=False,
            )
        if len(self.waiting) >= options.max_pending or self._bytes + size > options.max_pending_bytes:
            raise rpcfw.RpcError(
                rpcfw.Code.RESOURCE_EXHAUSTED,
                f"{len(self.waiting)} commands with {self._bytes} bytes are not applied yet: try again later",
                {"retry_after_s": _BUSY_S},
                executed=False,
            )

    def add(self, entry: Entry, size: int) -> asyncio.Future[Any]:
        """Wait for an entry. The future has what `apply` will have returned."""
        if entry.index in self.waiting:  # of an earlier term, and cut off this member's log since
            self.give_up("another entry took its place", entry.index, entry.term - 1)
        waiter: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        size += _ENTRY_BYTES
        self._bytes += size
        self.waiting[entry.index] = entry.term, size, waiter
        return waiter

    def settle(self, entry: Entry, result: Any, error: Exception | None, leader: str | None) -> None:
        """An entry was applied: tell the proposer, also of another one for its index."""
        found = self.waiting.pop(entry.index, None)
        if found is None:
            return
        term, size, waiter = found
        self._bytes -= size
        if waiter.done():
            return
        if term != entry.term:
            waiter.set_exception(rpcfw.Redirect(leader, "the command has not run: the leader has changed"))
        elif error is not None:
            waiter.set_exception(error)
        else:
            waiter.set_result(result)

    def give_up(self, why: str, last_index: float = math.inf, last_term: float = math.inf) -> None:
        """Tell those who wait for entries up to these that nobody here knows what becomes of them."""
        for index, (term, size, waiter) in [*self.waiting.items()]:
            if index <= last_index and term <= last_term:
                del self.waiting[index]
                self._bytes -= size
                if not waiter.done():
                    message = f"{why}; the command may have taken effect, or may yet"
                    details = {"outcome": "unknown"}
                    waiter.set_exception(rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, message, details))
