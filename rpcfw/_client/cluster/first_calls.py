"""Holds a new client's first calls briefly, so that they do not all go to the node that connects first.

A native node's first heartbeat accompanies the handshake, so the node is ready after two round trips, or three with
TLS 1.3. A node that stalls between the two answers is used as a last resort.

The wait ends after `first_call_wait_s`, or as soon as every other node is ready, is unhealthy or has refused the
connection. Standby nodes, which have a worse priority, are not awaited. A pinned call does not wait, and neither does
a client with more than 500 nodes and no routers. If all ready nodes have weight 0, calls wait until the other
connection attempts end.

This wait, connection attempts and overdue pings use a `PeerTimer`, which advances in small steps so that a blocked
event loop cannot use it up.
"""

from collections.abc import Callable, Sequence

from rpcfw._client.cluster.node import Node
from rpcfw._core.runtime.peer_timer import PeerTimer


class FirstCallWait:
    """The period from a service's first ready node until the others have connected or failed. It occurs only once.

    Args:
        limit_s: the maximum length of the period, counted from the first ready node whose weight is not 0.
        on_limit: called if the period ends because of that limit.
    """

    def __init__(self, limit_s: float, on_limit: Callable[[], None]) -> None:
        self.is_over = not limit_s
        self._limit_s = limit_s
        self._on_limit = on_limit
        self._timer: PeerTimer | None = None

    def update(self, ready: Sequence[Node], connecting: Sequence[Node]) -> None:
        """Begin or end the period after the nodes have changed. Standby nodes do not prolong it."""
        if not ready:
            return
        priority = ready[0].registration.priority  # the same for all ready nodes
        if all(node.registration.priority > priority for node in connecting):
            self.end()
        elif self._timer is None and any(node.endpoint.weight for node in ready):
            self._timer = PeerTimer(self._limit_s, self._reach_limit, ready[0].peer.context)

    def end(self) -> None:
        """Let calls proceed from now on."""
        self.is_over = True
        if self._timer is not None:
            self._timer.cancel()

    def _reach_limit(self) -> None:
        self.end()
        self._on_limit()
