"""The failover state machine, which selects the master from heartbeats and the current time. It performs no I/O.

Each heartbeat from the master renews its lease. Once the lease has expired even on the master's clock, the service
starts a new epoch. It waits for the servers to drop the old master, then promotes the one with the most recent log.
"""

from collections.abc import Collection
from dataclasses import dataclass

from examples.replication.master_slave.messages import Heartbeat, HeartbeatReply, Position


@dataclass(frozen=True, slots=True)
class Decision:
    """The durable state of the failover service: the current epoch, and its master once one is selected."""

    epoch: int = 0
    master: str | None = None


class Failover:
    """Selects the master of a group of servers.

    Whenever `decision` changes, write it to disk before sending the reply.

    Args:
        servers: the addresses of the servers.
        copies: number of slaves that must store a write before it is acknowledged.
        lease_s: how long a master may continue without a reply from this service.
        drift: the maximum ratio between the fastest and the slowest clock rate.
        decision: the stored decision from before this service started.
        now: the current time in seconds, from any monotonic clock.
    """

    def __init__(
        self,
        servers: Collection[str],
        copies: int,
        lease_s: float,
        drift: float,
        decision: Decision,
        now: float,
    ) -> None:
        if not 0 <= copies < len(servers):
            raise ValueError(f"copies={copies} must be from 0 to {len(servers) - 1}, the number of slaves")
        if lease_s <= 0 or drift < 1:
            raise ValueError(f"lease_s={lease_s} must be above 0, and drift={drift} at least 1")
        self.decision = decision
        self._servers = sorted(servers)
        # A write is on 1 + copies disks, so any (servers - copies) servers include one that has it.
        self._needed = len(servers) - copies if copies else 1
        self._lease_s = lease_s
        self._longest_lease_s = lease_s * drift
        self._ends = now + self._longest_lease_s if decision.master else now
        self._heard: dict[str, float] = {}
        self._logs: dict[str, Position] = {}

    def on_heartbeat(self, beat: Heartbeat, now: float) -> HeartbeatReply:
        """Process a server's heartbeat and return the reply."""
        if beat.server not in self._servers:
            raise ValueError(f"{beat.server!r} is not one of the servers {', '.join(self._servers)}")
        self._heard[beat.server] = now
        master = self.decision.master
        if beat.epoch > self.decision.epoch:  # this service lost its disk, and a lease may still be active
            self.decision = Decision(beat.epoch + 1)
            self._ends = now + self._longest_lease_s
            self._logs = {}
        elif master == beat.server and beat.epoch == self.decision.epoch:
            self._ends = now + self._longest_lease_s
        elif now >= self._ends and (master is not None or not self.decision.epoch):
            self.decision = Decision(self.decision.epoch + 1)
            self._logs = {}
        if self.decision.master is None and beat.epoch == self.decision.epoch and now >= self._ends:
            self._logs[beat.server] = beat.last
            self._promote(now)
        return HeartbeatReply(self.decision.epoch, self.decision.master, self._lease_s)

    def _promote(self, now: float) -> None:
        """Promote the server with the most recent log, once all live servers have joined the new epoch."""
        alive = {server for server, at in self._heard.items() if now - at < self._lease_s}
        if len(self._logs) >= self._needed and alive <= self._logs.keys():
            master = max(self._servers, key=lambda server: self._logs.get(server, Position(-1)))
            self.decision = Decision(self.decision.epoch, master)
            self._ends = now + self._longest_lease_s
