"""The messages between servers, failover service and clients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

Key = Annotated[str, Field(min_length=1, max_length=256)]
Value = Annotated[str, Field(max_length=16_384)]


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """A place in a log: that of a change, or 0 before the first. A later epoch counts for more than a longer log.

    An epoch has one master, so two logs that have a change of the same position are the same up to there.
    """

    epoch: int = 0
    index: int = 0


@dataclass(frozen=True, slots=True)
class Change:
    """One line of the log. Without a key it changes nothing: a master begins its epoch with it."""

    position: Position
    key: str | None = None
    value: str | None = None


@dataclass(frozen=True, slots=True)
class Batch:
    """What a slave has to write next.

    Attributes:
        after: what precedes the changes. A slave that has something else there has to look further back.
        changes: they replace all that the slave has after that.
        committed: up to this index changes may be applied.
    """

    after: Position
    changes: tuple[Change, ...]
    committed: int


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A server is alive.

    Attributes:
        server: its address.
        epoch: the latest one it knows. It has forgotten the masters of all earlier ones, and that is on its disk.
        last: where its log ends, as far as that is on its disk.
    """

    server: str
    epoch: int
    last: Position


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The failover service's answer.

    Attributes:
        epoch: the present one.
        master: its master; None while one is looked for.
        lease_s: how long the master may go on after it sent the heartbeat.
    """

    epoch: int
    master: str | None
    lease_s: float


@dataclass(frozen=True, slots=True)
class Receipt:
    """What a client is told of its write.

    Attributes:
        position: where it stands in the log.
        copies: on how many slaves' disks it surely is. With 0 it is lost if the master's disk is.
    """

    position: Position
    copies: int


@dataclass(frozen=True, slots=True)
class Status:
    """What a server says of itself.

    Attributes:
        role: "master", "hot standby" or "cold standby".
        epoch: the latest it knows.
        last: where its log ends.
        applied: up to which index its data has the changes.
        dropped: how many changes it had that the present master did not, and gave up, since it was started.
    """

    role: str
    epoch: int
    last: Position
    applied: int
    dropped: int
