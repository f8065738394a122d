"""What can be chosen for a node, and what it refuses."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Options:
    """The same for every node of a cluster. Times are in ticks; with one each 10 ms, elections begin after 150-300 ms.

    Attributes:
        election_ticks: a follower that hears nothing begins an election after one to two times this.
        heartbeat_ticks: between two rounds of heartbeats.
        max_batch_bytes: of the entries in one message; a larger entry goes alone.
        max_in_flight: messages with entries that a follower has not confirmed.
        snapshot_ticks: a snapshot that was not confirmed in this time is sent again.
        lease_drift: None: each read asks a majority whether the leader still leads. Otherwise the leader answers by
            itself as long as no other can have been elected. The value says how many times as fast the fastest clock
            may be as the slowest (1.1 is ten per cent). With worse clocks such reads may be stale, as with a driver
            that takes a read after a pause before it has made up for the missed ticks.
    """

    election_ticks: int = 15
    heartbeat_ticks: int = 5
    max_batch_bytes: int = 256 * 1024
    max_in_flight: int = 64
    snapshot_ticks: int = 300
    lease_drift: float | None = None

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError(
                f"heartbeat_ticks={self.heartbeat_ticks} must be at least 1 and below "
                f"election_ticks={self.election_ticks}: followers would take a healthy leader for dead"
            )
        if self.max_in_flight < 1 or self.max_batch_bytes < 1 or self.snapshot_ticks < 1:
            raise ValueError("max_in_flight, max_batch_bytes and snapshot_ticks must be at least 1")
        if self.lease_drift is not None and not self.lease_drift >= 1:
            raise ValueError(
                f"lease_drift={self.lease_drift} must be at least 1: it is the ratio of two clocks"
            )

    @property
    def lease_ticks(self) -> int:
        """How long after a round of heartbeats its leader cannot have been replaced; below 0 where reads use no lease.

        A follower refuses to vote for `election_ticks` after a heartbeat. One tick is lost on either side, as messages
        arrive between two.
        """
        return -1 if self.lease_drift is None else int((self.election_ticks - 1) / self.lease_drift) - 1


class NotLeader(Exception):
    """Only the leader does this. `leader` is who that is, or is about to be, as far as this node knows."""

    def __init__(self, node: str, leader: str | None, is_leaving: bool = False) -> None:
        if is_leaving:
            message = f"{node} is handing over to {leader}; ask that one"
        elif leader == node:
            message = (
                f"{node} leads a new cluster, which takes commands once most voters have its log; ask again"
            )
        else:
            message = f"{node} is not the leader; " + (f"{leader} is" if leader else "there is none now")
        super().__init__(message)
        self.node = node
        self.leader = leader


class ChangeRefused(Exception):
    """The leader cannot do this now, or not at all; the message says why."""


class NotYet(ChangeRefused):
    """It may be able to in a moment."""


class LogDamaged(RuntimeError):
    """A committed entry would change: some node has forgotten what it had confirmed. This node must not go on."""
