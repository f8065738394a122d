"""Lets a client with circuit breakers stop waiting for a service that has no reachable node.

The nodes' breakers never see such calls, because no node is selected. An outage therefore gets a breaker of its own,
which only supplies the threshold. It needs no probes, since the client reconnects in the background.
"""

from rpcfw._client.cluster.options import ClusterOptions
from rpcfw.breaker import Breaker, State


class Outage:
    """Counts the calls that have waited in vain since a service last had a ready node.

    Attributes:
        is_confirmed: whether the breaker's threshold has been reached, so that calls fail without waiting.
    """

    def __init__(self, options: ClusterOptions) -> None:
        self.is_confirmed = False
        self._make_breaker = options.breaker or options.method_breaker
        self._wait_s = options.wait_s
        self._breaker: Breaker | None = None
        self._counts_from: float | None = None

    def call_waits(self, now: float) -> None:
        """Record that a call has found no ready node."""
        # Calls with short timeouts also fail during a quick restart. They must not stop other calls from waiting.
        if self._counts_from is None:
            self._counts_from = now + self._wait_s

    def call_failed(self, now: float) -> bool:
        """Record that a call has stopped waiting, and return whether this confirms the outage."""
        if self._make_breaker is None or self.is_confirmed:
            return False
        if self._counts_from is None or now < self._counts_from:
            return False
        if self._breaker is None:
            self._breaker = self._make_breaker()
        if ticket := self._breaker.enter(now):
            self._breaker.leave(now, ticket, True)
        self.is_confirmed = self._breaker.state(now) is not State.CLOSED
        return self.is_confirmed

    def end(self) -> None:
        """Record that a node is ready."""
        self.is_confirmed = False
        self._breaker = self._counts_from = None
