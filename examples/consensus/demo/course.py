"""The demo scenario: a leader crash, a partition, a membership change and a crash of all servers."""

import asyncio

from examples.consensus.demo.cluster import Cluster
from examples.consensus.demo.load import Load
from examples.consensus.demo.status_monitor import StatusMonitor
from examples.consensus.store.client import Store
from examples.search.timeline import Timeline

FIRST_ELECTION_S = 0.05
"""A reply that arrives sooner than this after the leader fails came from the old leader. No election is that fast."""


class Course:
    """Runs the stages of the demo in order.

    Args:
        rest_s: how long each stage continues after its last event.

    Attributes:
        election_s: time from the most recent leader failure to the next accepted write.
    """

    def __init__(
        self, cluster: Cluster, monitor: StatusMonitor, load: Load, timeline: Timeline, rest_s: float
    ) -> None:
        self.election_s: float | None = None
        self._cluster = cluster
        self._monitor = monitor
        self._load = load
        self._timeline = timeline
        self._rest_s = rest_s

    async def play(self) -> None:
        """Run all stages. The load stops before the last one."""
        writing = asyncio.create_task(self._load.run())
        try:
            self._timeline.begin("Normal operation: clients are writing")
            await self._load.accepted_after(0.0)
            await asyncio.sleep(self._rest_s)
            await self._kill_leader()
            await self._cut_leader_off()
            await self._replace_server()
        finally:
            self._load.stop()
            await writing
        await self._restart_all()

    async def _accepted(self, begun: float) -> None:
        accepted = await self._load.accepted_after(begun + FIRST_ELECTION_S)
        self.election_s = accepted - begun
        leader = await self._monitor.leader()
        self._timeline.tell(
            f"{leader} is the leader; the next write was accepted after {self.election_s:.2f} s"
        )

    async def _kill_leader(self) -> None:
        leader = await self._monitor.leader()
        self._timeline.begin(f"Crash: SIGKILL to the leader, {leader}")
        begun = asyncio.get_running_loop().time()
        await self._cluster.kill(leader)
        await self._accepted(begun)
        await asyncio.sleep(self._rest_s)
        await self._cluster.start(leader)
        await self._monitor.caught_up(leader)
        self._timeline.tell(f"{leader} has restarted and caught up")

    async def _cut_leader_off(self) -> None:
        leader = await self._monitor.leader()
        self._timeline.begin(f"Network partition: the leader, {leader}, cannot reach the others")
        begun = asyncio.get_running_loop().time()
        self._cluster.isolate(leader)
        await self._accepted(begun)
        await asyncio.sleep(self._rest_s)
        self._cluster.heal()
        await self._monitor.caught_up(leader)
        self._timeline.tell(f"the partition has healed, and {leader} has caught up")

    async def _replace_server(self) -> None:
        cluster = self._cluster
        leader = await self._monitor.leader()
        old = next(name for name in cluster.founders if name != leader)
        new = next(name for name in cluster.servers if name not in cluster.founders)
        self._timeline.begin(f"Membership change: {new} replaces {old}")
        await cluster.start(new)
        names = [name for name in (*cluster.founders, new) if name != old]
        async with Store.connect(cluster.addresses) as store:
            await store.change_servers(cluster.servers[name].address for name in names)
        await cluster.kill(old)
        await self._monitor.caught_up(new)
        self._timeline.tell(f"the members are now {', '.join(names)}; {old} was removed")
        await asyncio.sleep(self._rest_s)

    async def _restart_all(self) -> None:
        names = [name for name, server in self._cluster.servers.items() if server.state == "up"]
        self._timeline.begin("Full outage: SIGKILL to all servers")
        await self._cluster.kill(*names)
        await self._cluster.start(*names)
        leader = await self._monitor.leader()
        self._timeline.tell(f"all servers have restarted, and {leader} is the leader")
