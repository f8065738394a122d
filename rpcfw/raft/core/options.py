"""Protocol options and the exceptions that a node raises."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Options:
    """Raft protocol options. Use the same values on every node of a cluster.

    Times are in ticks. With the defaults and a 10 ms tick, an election starts after 150 to 300 ms.

    Attributes:
        election_ticks: the minimum election timeout. The actual timeout is random, up to twice this value.
        heartbeat_ticks: the interval between heartbeats.
        max_batch_bytes: the maximum size of the entries in one message. A larger entry is sent alone.
        max_in_flight: the maximum number of unacknowledged append messages per follower.
        snapshot_ticks: the time after which an unacknowledged snapshot is sent again.
        lease_drift: set this to enable lease reads, which the leader serves without contacting a majority. The value is
            the maximum ratio between the fastest and the slowest clock, such as 1.1 for ten percent. Reads may be stale
            if the clocks drift more than this, or if missed ticks are not reported to the node before a read. If None,
            every read is confirmed by a majority.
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
                f"heartbeat_ticks must be at least 1 and less than election_ticks ({self.election_ticks}), "
                f"got {self.heartbeat_ticks}"
            )
        if self.max_in_flight < 1 or self.max_batch_bytes < 1 or self.snapshot_ticks < 1:
            raise ValueError("max_in_flight, max_batch_bytes and snapshot_ticks must be at least 1")
        if self.lease_drift is not None and not self.lease_drift >= 1:
            raise ValueError(
                f"lease_drift must be at least 1, got {self.lease_drift}; "
                "for example, use 1.1 to allow for 10% clock drift"
            )

    @property
    def lease_ticks(self) -> int:
        """The duration of the leader's read lease in clock ticks, or a negative number if lease reads are disabled."""
        # After a heartbeat, followers refuse to vote for `election_ticks`, so the leader can safely serve reads on its
        # own. Messages can arrive between ticks, so the lease allows a margin of one tick for the leader and one for
        # the follower.
        return -1 if self.lease_drift is None else int((self.election_ticks - 1) / self.lease_drift) - 1


class NotLeader(Exception):
    """Raised when a request requires the leader. `leader` is the current or next leader, if known."""

    def __init__(self, node: str, leader: str | None, is_leaving: bool = False) -> None:
        if is_leaving:
            message = f"{node} is transferring leadership to {leader}; send the request to {leader}"
        elif leader == node:
            # `Leadership.propose` passes its own node as `leader` if it is elected but does not accept commands yet.
            message = f"{node} is still initializing a new cluster; retry after a majority of the members have joined"
        else:
            message = f"{node} is not the leader; " + (
                f"the leader is {leader}" if leader else "no leader is known"
            )
        super().__init__(message)
        self.node = node
        self.leader = leader


class ChangeRefused(Exception):
    """Raised when the leader rejects a membership change or a leadership transfer."""


class NotYet(ChangeRefused):
    """Raised when a membership change is not possible yet and can be retried later."""


class LogDamaged(RuntimeError):
    """Raised when the Raft log is inconsistent because a node has lost acknowledged data. This error is fatal."""
