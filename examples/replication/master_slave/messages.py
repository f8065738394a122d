"""The messages between servers, failover service and clients."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

Key = Annotated[str, Field(min_length=1, max_length=256)]
Value = Annotated[str, Field(max_length=16_384)]


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The position of a change in a log, or 0 before the first. Positions compare by epoch, then by index.

    Each epoch has one master, so two logs that contain the same position are identical up to that point.
    """

    epoch: int = 0
    index: int = 0


@dataclass(frozen=True, slots=True)
class Change:
    """A log entry. An entry without a key is the no-op that starts an epoch."""

    position: Position
    key: str | None = None
    value: str | None = None


@dataclass(frozen=True, slots=True)
class Batch:
    """The next changes for a slave to write.

    Attributes:
        after: the position that precedes the changes. If it does not match, the slave must request an earlier one.
        changes: the changes, which replace everything in the slave's log after that position.
        committed: the index up to which changes may be applied.
    """

    after: Position
    changes: tuple[Change, ...]
    committed: int


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A server's report to the failover service.

    Attributes:
        server: the server's address.
        epoch: the latest epoch that the server has stored. It no longer follows the masters of earlier epochs.
        last: the position up to which its log is synced.
    """

    server: str
    epoch: int
    last: Position


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The failover service's reply to a heartbeat.

    Attributes:
        epoch: the current epoch.
        master: the current master, or None while one is being selected.
        lease_s: the duration of the master's lease, counted from when it sent the heartbeat.
    """

    epoch: int
    master: str | None
    lease_s: float


@dataclass(frozen=True, slots=True)
class Receipt:
    """The acknowledgement of a write.

    Attributes:
        position: the write's position in the log.
        copies: number of slaves known to have synced it. If 0, losing the master's disk loses the write.
    """

    position: Position
    copies: int


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a server.

    Attributes:
        role: "master", "hot standby" or "cold standby".
        epoch: the latest epoch that the server knows.
        last: the position of the last change in its log.
        applied: the index of the last change applied to its data.
        dropped: number of changes it has discarded since startup because the current master did not have them.
    """

    role: str
    epoch: int
    last: Position
    applied: int
    dropped: int
