"""Statistics for server-streaming calls, which count as in flight until their last item."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from rpcfw.balancer.statistics import Statistics
from rpcfw.breaker import Breaker

Passed = tuple[tuple[Breaker, int], ...]
"""The breakers that admitted a call, each with its ticket."""


class StreamObserver(Protocol):
    """The node interface for recording the outcome of streaming calls."""

    now: Callable[[], float]
    statistics: Statistics

    def counted_from(self, begun: float, now: float) -> float:
        """Return the start time from which to measure a call's latency.

        The time is adjusted if the call's actual latency should not affect the statistics.
        """
        ...

    def count_failure(self, now: float, latency_s: float) -> None:
        """Count a call as a failure of this node."""
        ...


class StreamedCall:
    """Tracks a streamed reply for its node. The call counts as in flight until the stream ends.

    Circuit breakers are updated when the first item arrives. The node also records how the stream ended, but not how
    long it lasted.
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
        self._latency_s = -1.0  # time to the first item

    def began(self, failed: bool | None = False) -> None:
        """Record that the first item has arrived, or that the stream ended without any items."""
        now = self._node.now()
        if failed is False:
            self._latency_s = now - self._node.counted_from(self._begun, now)
        for breaker, ticket in self._breakers:
            breaker.leave(now, ticket, failed)
        self._breakers = ()

    def ended(self, error: BaseException | None) -> None:
        """Record the end of the stream. A stream that the caller closed early counts as a success."""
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
