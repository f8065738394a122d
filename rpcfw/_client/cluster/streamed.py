"""Statistics for server-streaming calls, which count as in progress until the stream ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from rpcfw.balancer.statistics import Statistics
from rpcfw.breaker import Breaker

Passed = tuple[tuple[Breaker, int], ...]
"""The circuit breakers that allowed a call, each paired with the value that its `enter()` method returned."""


class StreamObserver(Protocol):
    """The parts of `Node` that `StreamedCall` uses to record the latency and outcome of a streaming call."""

    now: Callable[[], float]
    statistics: Statistics

    def counted_from(self, begun: float, now: float) -> float:
        """Return the start time to use when calculating a call's latency."""
        # This is normally `begun`. It is adjusted for misleading samples, such as the first call to a node, so that
        # they do not change the latency estimate.
        ...

    def count_failure(self, now: float, latency_s: float) -> None:
        """Record a failed call in the node's statistics."""
        ...


class StreamedCall:
    """Records the latency and outcome of a server-streaming call in the server's statistics."""

    # The call counts as in progress until it ends.
    # Circuit breakers are updated when the first item arrives. The node also records how the stream ended, but not how
    # long it lasted.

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
        """Report the call's outcome to the circuit breakers.

        This is called when the first item arrives, or when the stream ends without any items.
        """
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
