"""The protocol for heartbeat-based failure detectors."""

from __future__ import annotations

from typing import Protocol


class FailureDetector(Protocol):
    """The protocol for detecting the failure of one node from its heartbeats.

    The caller passes in a monotonic time in seconds. Before the first heartbeat, `suspicion()` returns 0 and
    `deadline()` returns `math.inf`.
    """

    def heartbeat(self, now: float) -> None:
        """Record a heartbeat received at `now`. May be called repeatedly with the same time."""
        ...

    def suspicion(self, now: float) -> float:
        """Return how strongly the node is suspected to have failed. The value rises from 0 after each heartbeat.

        At 1 or more, the node is considered down.
        """
        ...

    def deadline(self) -> float:
        """Return the time at which the suspicion level reaches 1 if no heartbeat arrives, or `math.inf` if never."""
        ...
