"""The failover service: `Failover` with a disk and a clock."""

import asyncio
import json
from collections.abc import Collection

import rpcfw
from examples.replication.master_slave.contract import FailoverService
from examples.replication.master_slave.failover import Decision, Failover
from examples.replication.master_slave.messages import Heartbeat, HeartbeatReply
from rpcfw.storage import Storage

LEASE_S = 1.0
DRIFT = 1.1
_FILE = "decision"


class Arbiter(FailoverService):
    """The failover service. Create it with `open`. It syncs each decision to disk before replying."""

    def __init__(self, failover: Failover, storage: Storage) -> None:
        self._failover = failover
        self._storage = storage
        self._saved = failover.decision
        self._saving = asyncio.Lock()

    @classmethod
    async def open(
        cls, storage: Storage, servers: Collection[str], copies: int, lease_s: float = LEASE_S
    ) -> Arbiter:
        """Create the service from its stored decision. See `Failover` for the arguments."""
        decision = Decision()
        if _FILE in await storage.list_files():
            epoch, master = json.loads(await storage.read(_FILE))
            decision = Decision(epoch, master)
        now = asyncio.get_running_loop().time()
        return cls(Failover(servers, copies, lease_s, DRIFT, decision, now), storage)

    async def heartbeat(self, beat: Heartbeat) -> HeartbeatReply:
        try:
            reply = self._failover.on_heartbeat(beat, asyncio.get_running_loop().time())
        except ValueError as error:
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, str(error)) from None
        async with self._saving:
            decision = self._failover.decision
            if self._saved != decision:
                await self._storage.replace(_FILE, json.dumps([decision.epoch, decision.master]).encode())
                self._saved = decision
        return reply
