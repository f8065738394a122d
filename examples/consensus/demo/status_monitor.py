"""Poll the status of the servers and identify the leader."""

import asyncio
import contextlib
import dataclasses

import rpcfw
from examples.consensus.demo.cluster import Cluster
from examples.consensus.store.contract import ServerStatus, StoreService

_ASKED_EVERY_S = 0.1
_ANSWER_S = 0.5


@dataclasses.dataclass(frozen=True, slots=True)
class ServerRow:
    """A snapshot of one server. `status` is None if the server does not respond."""

    name: str
    pid: int
    state: str
    status: ServerStatus | None


class StatusMonitor:
    """The status of a cluster's servers, up to date while `watch` runs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._told: dict[str, ServerStatus | None] = dict.fromkeys(cluster.servers)
        self._news = asyncio.Event()

    async def watch(self) -> None:
        """Poll each server independently until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for name in self._told:
                tasks.create_task(self._ask(name))

    async def _ask(self, name: str) -> None:
        address = self._cluster.servers[name].address
        options = rpcfw.ConnectionOptions(first_backoff_s=0.05, max_backoff_s=0.2)
        async with rpcfw.connect(address, timeout_s=_ANSWER_S, retry=None, options=options) as client:
            store = client.stub(StoreService)
            while True:
                self._told[name] = None if self._cluster.servers[name].state != "up" else self._told[name]
                with contextlib.suppress(rpcfw.RpcError):
                    self._told[name] = await store.status()
                self._news.set()
                self._news = asyncio.Event()
                await asyncio.sleep(_ASKED_EVERY_S)

    def rows(self) -> list[ServerRow]:
        """Return the servers that have been started, ordered by name."""
        return [
            ServerRow(name, server.pid, self._cluster.state(name), self._told[name])
            for name, server in self._cluster.servers.items()
            if server.pid
        ]

    async def leader(self) -> str:
        """Wait for a leader that is not partitioned, and return its name."""
        while True:
            leading = {
                row.status.term: row.name
                for row in self.rows()
                if row.status is not None and row.status.role == "leader" and row.state == "up"
            }
            if leading:
                return leading[max(leading)]
            await self._news.wait()

    async def caught_up(self, name: str) -> None:
        """Wait until a server has applied everything that the leader has committed so far."""
        leader = self._told[await self.leader()]
        assert leader is not None
        while True:
            status = self._told[name]
            if status is not None and status.applied >= leader.commit:
                return
            await self._news.wait()
