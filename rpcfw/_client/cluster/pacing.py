"""Limits how fast a client connects to the nodes of a service.

Thousands of simultaneous handshakes delay each other until all of them time out. Retrying thousands of dead nodes at
the usual backoff takes a whole core. With the default backoff, small clusters stay below the limits.

First attempts start with one node of each priority, version, zone and tag. The others follow by priority, in random
order.

Failing retries have two queues, each of which allows 100 at once and then 100 per second. One is for a node's first
30 seconds of being down, and puts each node's first retry first. In the other, nodes take turns. With more than about
75 dead nodes, each is therefore retried less often than `max_backoff_s`. While calls are waiting and no node is up,
retries are five times as frequent. A server with several services is retried with the one that connected to it first.

While first attempts are queued:

- A call that finds no connected node waits until all were tried, even beyond `wait_s`. So does a broadcast. Deadlines
  still apply.
- A call that is pinned to a node connects to it immediately. So does one whose traffic rules need certain nodes.
- If no connected node has the version that a rule selects, and the registry has no versions, the call waits for up to
  `wait_s`.
- If the routers exclude all connected nodes, the call waits for up to `wait_s`.
- Standby nodes only receive calls once all nodes with a better priority have been tried.
"""

import asyncio
import contextvars
import functools
import heapq
import itertools
import math
import random
from collections.abc import Callable, Sequence

from rpcfw._client.cluster.membership import grouping
from rpcfw.registry import Registration
from rpcfw.router import Router

MAX_UNPACED = 500
"""A service with up to this many nodes connects to all of them at once, so that routing is exact from the start."""
BURST = 100
FIRST_ATTEMPTS_PER_S = 500
FAILED_RETRIES_PER_S = 100
_URGENCY = 5
"""How many times faster nodes are retried while calls are waiting for one."""
_RECENT_S = 30.0
"""For this many seconds after it went down, a node is retried through the queue for recent failures."""
_TICK_S = 0.05

Start = Callable[[], bool]
"""Starts a connection attempt. It returns False if the attempt is no longer needed."""


class Pacer:
    """A token bucket that starts up to `BURST` attempts at once, and queues the others."""

    def __init__(self, attempts_per_s: Callable[[], int]) -> None:
        self._loop = asyncio.get_running_loop()
        self._attempts_per_s = attempts_per_s
        self._tokens = float(BURST)
        self._filled_at = self._loop.time()
        self._queue: list[tuple[int, int, Start]] = []  # a heap of (rank, order of arrival, attempt)
        self._queued_at = -math.inf
        self._arrivals = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def had_queue(self, within_s: float) -> bool:
        """Return whether an attempt is waiting, or had to wait in the last `within_s` seconds."""
        return bool(self._queue) or self._loop.time() < self._queued_at + within_s

    def submit(self, start: Start, rank: int = 0) -> None:
        """Start an attempt now, or when its turn comes. Lower ranks go first."""
        heapq.heappush(self._queue, (rank, next(self._arrivals), start))
        if self._timer is None:
            self._run(self._loop.time() - self._filled_at)

    async def turn(self, rank: int) -> None:
        """Wait until an attempt may start. Lower ranks go first."""
        allowed: asyncio.Future[None] = self._loop.create_future()
        self.submit(functools.partial(_allow, allowed), rank)
        await allowed

    def refund(self) -> None:
        """Do not count an attempt toward the rate."""
        self._tokens += 1

    def close(self) -> None:
        """Drop the waiting attempts. The caller must cancel the tasks that wait in `turn`."""
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _run(self, elapsed_s: float) -> None:
        self._timer = None
        self._filled_at = self._loop.time()
        self._tokens = min(BURST, self._tokens + elapsed_s * self._attempts_per_s())
        while self._queue and self._tokens >= 1:
            _, _, start = heapq.heappop(self._queue)
            if start():
                self._tokens -= 1
        if self._queue:
            self._queued_at = self._filled_at
            # A late timer earns no extra tokens, so a busy client connects more slowly.
            self._timer = self._loop.call_later(_TICK_S, self._run, _TICK_S, context=contextvars.Context())


class RetryPacers:
    """Separate queues for nodes that have just gone down, and for those that have been down for long.

    In one queue, a server that restarts would wait behind thousands of dead ones. If recent failures had priority in
    that queue, a mass failure would keep the nodes that failed earlier from being retried at all.
    """

    def __init__(self, is_urgent: Callable[[], bool]) -> None:
        def attempts_per_s() -> int:
            return FAILED_RETRIES_PER_S * (_URGENCY if is_urgent() else 1)

        self._recent = Pacer(attempts_per_s)
        self._old = Pacer(attempts_per_s)

    def after(self, down_for_s: float) -> Pacer:
        """Return the pacer for a node that has been down for this long."""
        return self._recent if down_for_s < _RECENT_S else self._old

    def close(self) -> None:
        """Drop the waiting attempts."""
        self._recent.close()
        self._old.close()


def _allow(allowed: asyncio.Future[None]) -> bool:
    if allowed.cancelled():
        return False
    allowed.set_result(None)
    return True


def in_connection_order(
    registrations: Sequence[Registration], client_id: str, routers: Sequence[Router]
) -> list[Registration]:
    """Return new registrations in the order in which a client connects to them.

    Each client has its own order, so that clients that start together do not all load the same nodes. One node of each
    priority, version, zone and tag comes first, so that routers and traffic rules have a choice from the start.
    """
    group_of = grouping(routers)
    first_of_kind: dict[tuple[object, ...], Registration] = {}
    others = []
    for registration in random.Random(client_id).sample(registrations, len(registrations)):
        labels = registration.endpoint.labels
        kind = group_of(registration), registration.version, labels.get("zone"), labels.get("tag")
        if kind in first_of_kind or not registration.endpoint.weight:
            others.append(registration)
        else:
            first_of_kind[kind] = registration
    return [
        *first_of_kind.values(),
        *sorted(others, key=lambda each: (each.priority, not each.endpoint.weight)),
    ]
