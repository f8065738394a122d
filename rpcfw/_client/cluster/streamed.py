"""Statistics of calls whose replies are streams: they are in flight until the last item."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from rpcfw.balancer.statistics import Statistics
from rpcfw.breaker import Breaker

Passed = tuple[tuple[Breaker, int], ...]
"""The breakers that let a call through, each with its ticket."""


class StreamObserver(Protocol):
    """What is told how the calls went."""

    now: Callable[[], float]
    statistics: Statistics

    def counted_from(self, begun: float, now: float) -> float:
        """The begin of a call that has ended now, moved where its latency should not count."""
        ...

    def count_failure(self, now: float, latency_s: float) -> None:
        """Count a call as a failure of this node."""
        ...


class StreamedCall:
    """A reply that is a stream, as its node sees it: it counts as in flight until its end.

    Breakers are told when it has begun. For the node, its end counts too, and how long it lasted does not.
    """

    def __init__(
        self,
        node: StreamObserver,
        breakers: Passed,
        begun: float,
        judge: Callable[[BaseException], bool | None],
    ) -> None:
        self._node = node
        self._judge = judge
        self._breakers = breakers
        self._begun = begun
        self._latency_s = -1.0  # until the first item

    def began(self, failed: bool | None = False) -> None:
        """Its first item came, or it ended before."""
        now = self._node.now()
        if failed is False:
            self._latency_s = now - self._node.counted_from(self._begun, now)
        for breaker, ticket in self._breakers:
            breaker.leave(now, ticket, failed)
        self._breakers = ()

    def ended(self, error: BaseException | None) -> None:
        """It has ended. That is a success also where its caller has closed it early."""
        failed = None if isinstance(error, GeneratorExit) else error is not None and self._judge(error)
        if self._latency_s < 0:
            self.began(failed)
        node = self._node
        now, statistics = node.now(), node.statistics
        statistics.in_flight -= 1
        if failed:
            node.count_failure(now, 0.0)
        elif self._latency_s >= 0:
            statistics.succeeded(now, self._latency_s)
