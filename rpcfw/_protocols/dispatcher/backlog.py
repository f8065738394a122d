"""Keeps the one-way requests that a server has no room for, and starts them in order as other calls end.

A one-way caller gets no reply, so it can neither slow down nor retry. The connection is still read, because ordinary
calls and heartbeats must pass the waiting requests.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from rpcfw._core.budget import Budget
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.speedups import Counts
from rpcfw._protocols.dispatcher.context import ServerContext
from rpcfw.errors import Code, RpcError

_BUDGET_DIVISOR = 4
"""Waiting requests may use a quarter of the memory budget."""
_OVERHEAD_BYTES = 512
"""The memory that a waiting request needs in addition to its body."""
_RESERVE_DIVISOR = 10
"""Waiting requests leave a tenth of `max_running` for other calls."""
_STARTS_PER_ITERATION = 64
"""Handlers can run as soon as they start, so the loop must get to read in between."""


class WaitingRequest(msgspec.Struct):
    """An undecoded one-way request.

    Attributes:
        path: The method that was called.
        size: The size of the request's body.
        start: Starts or rejects the call. Returns its context if its handler is still running.
        followers: Called once the request has left the backlog.
    """

    path: str
    size: int
    start: Callable[[], ServerContext | None]
    followers: list[Callable[[], None]] | None = None


class BacklogOwner(Protocol):
    """A connection whose requests wait."""

    def has_one_way_slot(self) -> bool:
        """Return whether the connection's own limit allows another call. Call `Backlog.wake` when that changes."""
        ...

    def reject_waiting(self, path: str, error: RpcError) -> None:
        """Report a waiting request that will not run."""

    def on_backlog_end(self) -> None:
        """Notify the connection that none of its requests are waiting."""


class Backlog:
    """The waiting requests of all connections of a server. The connections take turns.

    Args:
        counts: The server's running calls. While its `wants_slots` is true, it calls `schedule` when a call ends.
        budget: The server's memory budget.

    Attributes:
        progress: Notified when a request has left the backlog.
    """

    def __init__(self, counts: Counts, budget: Budget) -> None:
        self.progress = Notifier()
        self._counts = counts
        self._budget = budget
        self._used_bytes = 0
        self._queues: dict[BacklogOwner, deque[WaitingRequest]] = {}
        self._ready: OrderedDict[BacklogOwner, None] = (
            OrderedDict()
        )  # those that only need a slot of the server
        self._latest: ServerContext | None = None  # the call that was started last
        self._next_turn: asyncio.Handle | None = None
        self._context = contextvars.Context()

    def __bool__(self) -> bool:
        return bool(self._queues)

    def count(self, owner: BacklogOwner) -> int:
        """Return the number of a connection's waiting requests."""
        return len(self._queues.get(owner, ()))

    def add(self, owner: BacklogOwner, request: WaitingRequest) -> None:
        """Queue a request behind the connection's earlier ones. Raises RpcError if the backlog is full."""
        size, limit = request.size + _OVERHEAD_BYTES, self._budget.limit // _BUDGET_DIVISOR
        if self._used_bytes + size > limit or not self._budget.take(size):
            message = "no memory is left for waiting one-way calls; send fewer, or increase max_memory_bytes"
            raise RpcError(Code.RESOURCE_EXHAUSTED, message, executed=False)
        self._used_bytes += size
        if owner not in self._queues:
            self._queues[owner] = deque()
            self._context = contextvars.copy_context()  # the reader's, which belongs to no call
            self.wake(owner)
        self._queues[owner].append(request)

    def follow(self, owner: BacklogOwner, function: Callable[[], None]) -> None:
        """Call a function after the requests that a connection has waiting now, of which there must be at least one."""
        last = self._queues[owner][-1]
        last.followers = last.followers or []
        last.followers.append(function)

    def wake(self, owner: BacklogOwner) -> None:
        """Try to start a connection's next request, because its own limit may allow that now."""
        self._ready[owner] = None
        self.schedule()

    def schedule(self) -> None:
        """Start as many requests as the limits allow, in the next loop iteration."""
        if self._next_turn is None:
            self._next_turn = asyncio.get_running_loop().call_soon(self._take_turn, context=self._context)

    def close(self) -> None:
        """Reject all waiting requests."""
        error = RpcError(Code.UNAVAILABLE, "it was still waiting at shutdown", executed=False)
        for owner, queue in list(self._queues.items()):
            while queue:
                request = self._pop(queue)
                owner.reject_waiting(request.path, error)
                self._after(owner, request)

    def _take_turn(self) -> None:
        self._next_turn = None
        for _ in range(_STARTS_PER_ITERATION):
            if not self._ready or not self._has_slot():
                break
            owner, _ = self._ready.popitem(last=False)
            if owner.has_one_way_slot():
                self._ready[owner] = None
                request = self._pop(self._queues[owner])
                self._latest = request.start()
                self._after(owner, request)
        else:
            self.schedule()
        self._counts.wants_slots = bool(self._ready)

    def _has_slot(self) -> bool:
        running, limit = self._counts.running, self._counts.max_running
        if running < limit - max(1, limit // _RESERVE_DIVISOR):
            return True
        # Ordinary calls could occupy all other slots forever, so requests may use the reserve one after another.
        return running < limit and (self._latest is None or self._latest.ended)

    def _pop(self, queue: deque[WaitingRequest]) -> WaitingRequest:
        request = queue.popleft()
        size = request.size + _OVERHEAD_BYTES
        self._used_bytes -= size
        self._budget.give(size)
        return request

    def _after(self, owner: BacklogOwner, request: WaitingRequest) -> None:
        """Run the followers of a request that has left the backlog, and forget its connection if it was the last."""
        self.progress.notify()
        for function in request.followers or ():
            function()
        if not self._queues[owner]:
            del self._queues[owner]
            self._ready.pop(owner, None)
            if not self._queues:
                self._latest = None
            owner.on_backlog_end()
