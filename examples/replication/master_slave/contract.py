"""The services: one for clients, one for slaves, and the failover service."""

from __future__ import annotations

from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from examples.replication.master_slave.messages import (
    Batch,
    Heartbeat,
    HeartbeatReply,
    Key,
    Position,
    Receipt,
    Status,
    Value,
)


class NotCommitted(rpcfw.ServiceError):
    """Not enough slaves have the write.

    Attributes:
        reason: why not.
        is_written: it is in the master's log, and may take effect later, or never. Otherwise nothing has happened.
    """

    reason: str
    is_written: bool = True


@rpcfw.service("replication.Store")
class StoreService(Protocol):
    """A value for each key. The master takes writes and reads; other servers send their callers there."""

    @rpcfw.method(timeout_s=5.0, raises=[NotCommitted])
    async def write(self, key: Key, value: Value) -> Receipt:
        """Set a value. The receipt says how many slaves have it."""
        ...

    @rpcfw.idempotent
    async def read(self, key: Key) -> str | None:
        """The latest value."""
        ...

    @rpcfw.idempotent
    async def read_here(self, key: Key) -> str | None:
        """The value as this server has it, perhaps late. A cold standby has none."""
        ...

    @rpcfw.idempotent
    async def status(self) -> Status:
        """This server's role, and where its log ends."""
        ...


@rpcfw.service("replication.BinaryLog")
class BinaryLogService(Protocol):
    """The master's log, for slaves."""

    @rpcfw.idempotent
    async def copy(
        self, slave: str, epoch: int, after: Position, committed: Annotated[int, Field(ge=0)]
    ) -> Batch:
        """Ask for what follows, and say that the log up to `after` is on the slave's disk.

        If there is nothing new, the answer waits a little.
        """
        ...


@rpcfw.service("replication.Failover")
class FailoverService(Protocol):
    """Decides who is the master."""

    @rpcfw.idempotent
    async def heartbeat(self, beat: Heartbeat) -> HeartbeatReply:
        """Say that a server is alive, and hear who is the master."""
        ...
