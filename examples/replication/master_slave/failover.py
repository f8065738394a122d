"""Decides which server is the master: a state machine without I/O, which is given heartbeats and the time.

The master has a lease that each of its heartbeats renews. When it is over, on the master's own clock too, the service
begins a new epoch, has the servers forget the old master, and promotes the one whose log is the latest.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from examples.replication.master_slave.messages import Heartbeat, HeartbeatReply, Position


@dataclass(frozen=True, slots=True)
class Decision:
    """What the service keeps on its disk: the present epoch, and its master once there is one."""

    epoch: int = 0
    master: str | None = None


class Failover:
    """Decides on the master of a group of servers.

    Write `decision` to the disk whenever it has changed, before the reply is sent.

    Args:
        servers: their addresses.
        copies: how many slaves have a write before it is acknowledged; 0: none.
        lease_s: how long a master may go on without hearing from this service.
        drift: how many times as fast the fastest clock may be as the slowest.
        decision: what was decided before this service was started.
        now: the time, in seconds of any clock that does not go back.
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
        # A write is on 1 + copies disks, so one of any other (servers - copies) has it.
        self._needed = len(servers) - copies if copies else 1
        self._lease_s = lease_s
        self._longest_lease_s = lease_s * drift
        self._ends = now + self._longest_lease_s if decision.master else now
        self._heard: dict[str, float] = {}
        self._logs: dict[str, Position] = {}

    def on_heartbeat(self, beat: Heartbeat, now: float) -> HeartbeatReply:
        """Hear that a server is alive, and tell it what to do."""
        if beat.server not in self._servers:
            raise ValueError(f"{beat.server!r} is none of the servers {', '.join(self._servers)}")
        self._heard[beat.server] = now
        master = self.decision.master
        if beat.epoch > self.decision.epoch:  # this service has lost its disk, and somebody may have a lease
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
        """Choose among the servers that have forgotten the old master, once all that are alive have."""
        alive = {server for server, at in self._heard.items() if now - at < self._lease_s}
        if len(self._logs) >= self._needed and alive <= self._logs.keys():
            master = max(self._servers, key=lambda server: self._logs.get(server, Position(-1)))
            self.decision = Decision(self.decision.epoch, master)
            self._ends = now + self._longest_lease_s
