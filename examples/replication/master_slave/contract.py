"""The service interfaces for clients, slaves and failover."""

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
    """The write was not replicated to enough slaves.

    Attributes:
        reason: a description of the failure.
        is_written: whether the write is in the master's log and may still take effect. If false, it had no effect.
    """

    reason: str
    is_written: bool = True


@rpcfw.service("replication.Store")
class StoreService(Protocol):
    """A key-value store. The master handles reads and writes, and other servers redirect callers to it."""

    @rpcfw.method(timeout_s=5.0, raises=[NotCommitted])
    async def write(self, key: Key, value: Value) -> Receipt:
        """Set a value. The receipt reports how many slaves have stored it."""
        ...

    @rpcfw.idempotent
    async def read(self, key: Key) -> str | None:
        """Return the latest value of a key."""
        ...

    @rpcfw.idempotent
    async def read_here(self, key: Key) -> str | None:
        """Return this server's copy of a value, which may be stale. A cold standby has no values."""
        ...

    @rpcfw.idempotent
    async def status(self) -> Status:
        """Return this server's role and log position."""
        ...


@rpcfw.service("replication.BinaryLog")
class BinaryLogService(Protocol):
    """The master's log, for slaves."""

    @rpcfw.idempotent
    async def copy(
        self, slave: str, epoch: int, after: Position, committed: Annotated[int, Field(ge=0)]
    ) -> Batch:
        """Confirm that the slave has synced the log up to `after`, and request the changes that follow.

        If there are no new changes, the call waits briefly.
        """
        ...


@rpcfw.service("replication.Failover")
class FailoverService(Protocol):
    """Selects the master."""

    @rpcfw.idempotent
    async def heartbeat(self, beat: Heartbeat) -> HeartbeatReply:
        """Report that a server is alive, and return the current master."""
        ...
