"""The protocol for heartbeat-based failure detectors."""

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
        """Return the suspicion level, which indicates how likely it is that the node has failed.

        The level is 0 when a heartbeat arrives and increases over time. At 1 or more, the node is considered down.
        """
        ...

    def deadline(self) -> float:
        """Return the time at which the node will be considered down if no further heartbeat arrives.

        Returns `math.inf` if there is no such time, for example before the first heartbeat.
        """
        ...
