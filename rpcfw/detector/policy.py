"""The protocol of failure detectors, which decide by the times of heartbeats whether a node is lost."""

from __future__ import annotations

from typing import Protocol


class FailureDetector(Protocol):
    """Watches the heartbeats of one node. No clock: the time is passed in, in seconds, and never goes back.

    Before the first heartbeat nothing is known: `suspicion` is 0, and `deadline` is `math.inf`.
    """

    def heartbeat(self, now: float) -> None:
        """The node was alive at that time. May be called again with the same time."""
        ...

    def suspicion(self, now: float) -> float:
        """Rises from 0 after a heartbeat; from 1 on, which it reaches at `deadline`, the node counts as lost."""
        ...

    def deadline(self) -> float:
        """When `suspicion` will reach 1 if no heartbeat comes; `math.inf` for never."""
        ...
