"""A server's services and background tasks, which send heartbeats and receive and apply the master's log."""

import asyncio
from collections.abc import Mapping

import rpcfw
from examples.background import Start
from examples.replication.master_slave.contract import (
    BinaryLogService,
    FailoverService,
    NotCommitted,
    StoreService,
)
from examples.replication.master_slave.disk import LogStore
from examples.replication.master_slave.log import Log
from examples.replication.master_slave.master import Master
from examples.replication.master_slave.messages import (
    Batch,
    Change,
    Heartbeat,
    Position,
    Receipt,
    Status,
)
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.table import ReplicatedTable
from examples.replication.peers import check

BEAT_S = 0.2
POLL_S = 0.5
"""How long a slave's request waits for new changes. Each request also shows the master that the slave is alive."""


class Replica(StoreService, BinaryLogService):
    """A server that acts as either master or slave.

    Args:
        address: the address by which clients and other servers know this server.
        disk: the result of `LogStore.open`.
        others: stubs for the other servers, by address.
        start: starts a background task. If the task fails, the server stops.

    Attributes:
        log: the binary log or relay log.
        epoch: the latest known epoch.
    """

    def __init__(
        self,
        address: str,
        disk: tuple[LogStore, Log, int],
        others: Mapping[str, BinaryLogService],
        failover: FailoverService,
        options: Options,
        start: Start,
    ) -> None:
        self.address = address
        self._disk, self.log, self.epoch = disk
        self._synced = self.log.last
        self._others = others
        self._failover = failover
        self._options = options
        self._start = start
        self._table = ReplicatedTable()
        self._committed = self._dropped = 0
        self._news = asyncio.Event()
        self._master: Master | None = None
        self._lease_until = 0.0
        self._followed: str | None = None
        self._receiving: asyncio.Task[None] | None = None

    @property
    def is_master(self) -> bool:
        """Whether this server currently accepts writes."""
        return self._master is not None and self._leads(self._master)

    # ------------------------------------------------------------------------------------------------ clients

    async def write(self, key: str, value: str) -> Receipt:
        master = self._leading()
        now = asyncio.get_running_loop().time()
        if self._options.alone == "refuse" and not master.has_slaves(now - self._options.patience_s):
            raise NotCommitted("no slave is replicating the log", is_written=False)
        change = self.log.append(master.epoch, key, value)
        self._write(master, change)
        await self._commit(master, change.position.index)
        return Receipt(change.position, master.copies_of(change.position.index))

    async def read(self, key: str) -> str | None:
        master = self._leading()
        try:
            await self._commit(master, master.opening.position.index)
        except NotCommitted as error:
            raise rpcfw.Redirect(message=error.reason, retry_after_s=BEAT_S) from None
        return self._table.get(key)

    async def read_here(self, key: str) -> str | None:
        return self._table.get(key)

    async def status(self) -> Status:
        role = "master" if self._master else "cold standby" if self._options.is_cold else "hot standby"
        return Status(role, self.epoch, self.log.last, self._table.applied, self._dropped)

    # ------------------------------------------------------------------------------------------- as a master

    def _leading(self) -> Master:
        if self._master is not None and self._leads(self._master):
            return self._master
        raise rpcfw.Redirect(self._followed, retry_after_s=None if self._followed else BEAT_S)

    def _leads(self, master: Master) -> bool:
        """Return whether this server is still the master and holds a valid lease."""
        return self._master is master and asyncio.get_running_loop().time() < self._lease_until

    def _write(self, master: Master, change: Change) -> None:
        """Write a change to disk in the background, even if its caller is cancelled."""
        self._start(self._written(master, change.position.index, self._disk.write([change])))

    async def _commit(self, master: Master, index: int) -> None:
        """Wait until a change is applied. The options limit how long to wait for the slaves."""
        try:
            async with asyncio.timeout(self._options.patience_s):
                await self._table.until(index)
        except TimeoutError:
            if self._options.alone == "refuse":
                raise NotCommitted("no slave has confirmed it in time") from None
            master.go_on_alone(index)
            self._advance(master)
            await self._table.until(index)
        if not self._leads(master):
            raise NotCommitted("this server is no longer the master")

    async def _written(self, master: Master, index: int, written: asyncio.Future[None]) -> None:
        await written
        if self._master is master:
            master.on_synced(index)
            self._synced = self.log.at(master.synced)
            self._advance(master)

    def _advance(self, master: Master) -> None:
        if self._master is master:
            self._committed = max(self._committed, master.committed)
            self._tell()

    async def copy(self, slave: str, epoch: int, after: Position, committed: int) -> Batch:
        master = self._master
        if master is None or epoch != master.epoch:
            raise rpcfw.Redirect(message=f"{self.address} is not the master of epoch {epoch}")
        master.on_copied(slave, after, asyncio.get_running_loop().time())
        self._advance(master)
        shared = self.log.shared_with(after)
        try:
            async with asyncio.timeout(POLL_S):
                while master.synced <= shared.index and self._committed <= committed:
                    await self._news.wait()
        except TimeoutError:
            pass
        if self._master is not master:
            raise rpcfw.Redirect(message=f"{self.address} is no longer the master of epoch {epoch}")
        return Batch(shared, self.log.between(shared.index, master.synced), self._committed)

    # -------------------------------------------------------------------------------------------- as a slave

    async def receive(self, master: str) -> None:
        """Copy the master's log into the relay log until cancelled."""
        after = self.log.last
        while True:
            try:
                batch = await self._others[master].copy(self.address, self.epoch, after, self._committed)
            except rpcfw.RpcError as error:
                check(error)
                await asyncio.sleep(BEAT_S)
                continue
            replaced = self.log.replace(batch.after, batch.changes)
            if replaced is None:
                after = self.log.shared_with(batch.after)
                continue
            new, dropped = replaced
            if new:
                self._drop(new[0].position.index - 1, dropped)
                await self._keep(new)
            after = self._synced = self.log.last
            self._committed = max(self._committed, min(batch.committed, after.index))
            self._tell()

    async def _keep(self, changes: list[Change]) -> None:
        """Write changes to the relay log. The next request confirms them to the master."""
        await self._disk.write(changes)

    def _drop(self, kept: int, dropped: int) -> None:
        """Discard changes that the master does not have, along with their effects on the data."""
        self._dropped += dropped
        self._committed = min(self._committed, kept)
        if self._table.applied > kept:
            self._table.clear()

    async def apply(self) -> None:
        """Apply committed changes until cancelled. A cold standby waits until it is promoted."""
        while True:
            changes = self.log.between(self._table.applied, self._committed)
            if not changes or (self._options.is_cold and self._master is None):
                await self._news.wait()
            else:
                self._table.apply(changes)
                await asyncio.sleep(0)

    def _tell(self) -> None:
        self._news.set()
        self._news.clear()

    # ---------------------------------------------------------------------------------------------- heartbeats

    async def beat(self) -> None:
        """Send heartbeats to the failover service and act on its replies until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            sent = loop.time()
            try:
                reply = await self._failover.heartbeat(Heartbeat(self.address, self.epoch, self._synced))
            except rpcfw.RpcError as error:
                check(error)
                await asyncio.sleep(BEAT_S)
                continue
            if reply.epoch > self.epoch:
                await self._forget_master(reply.epoch)
                continue
            if reply.epoch == self.epoch and reply.master == self.address:
                if self._master is None:
                    self._promote()
                self._lease_until = sent + reply.lease_s
            elif reply.epoch == self.epoch and reply.master is not None and self._receiving is None:
                self._followed = reply.master
                self._receiving = self._start(self.receive(reply.master))
            await asyncio.sleep(BEAT_S)

    async def _forget_master(self, epoch: int) -> None:
        """Enter a later epoch and persist it, so that this server never leads or follows in an earlier one."""
        self._master = self._followed = None
        if self._receiving is not None:
            self._receiving.cancel()
            await asyncio.wait([self._receiving])
            self._receiving = None
        self.epoch = epoch
        self._tell()
        self._table.give_up()
        await self._disk.write_epoch(epoch)
        self._synced = self.log.last

    def _promote(self) -> None:
        now = asyncio.get_running_loop().time()
        self._master = Master(self.epoch, self.log, dict.fromkeys(self._others, now), self._options.copies)
        self._write(self._master, self._master.opening)
