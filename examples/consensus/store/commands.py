"""The commands that change a store, as they stand in the log, and what their callers are told.

In msgpack, each as an array that begins with its name. Logs outlive the version that wrote them: a new field goes to
the end and has a default. Nobody may propose a new command before every server knows it.
"""

from __future__ import annotations

import enum
from typing import TypeAlias

import msgspec

from rpcfw.raft.machine import UnknownCommand


class Command(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """One of those below."""


class Put(Command, frozen=True):
    """Set a key. Gives the new revision.

    Attributes:
        lease: the key is deleted when this lease ends; 0 for never.
        token: of a lock; without it, the command does nothing. 0 where no lock is needed.
    """

    key: str
    value: bytes
    lease: int = 0
    token: int = 0


class Append(Command, frozen=True):
    """Add to the end of a value; a missing key is created. Gives the new revision."""

    key: str
    value: bytes
    token: int = 0


class CompareAndSet(Command, frozen=True):
    """Set a key, or delete it by None, if nobody has changed it since a revision; 0: if there is none.

    Gives the new revision, or 0 where somebody has.
    """

    key: str
    revision: int
    value: bytes | None
    lease: int = 0
    token: int = 0


class Delete(Command, frozen=True):
    """Delete a key. Gives the new revision, or 0 where there is no such key."""

    key: str
    token: int = 0


class Grant(Command, frozen=True):
    """Begin a lease, in line for a lock if it names one. Gives its number, which is higher than those of earlier ones.

    Attributes:
        ttl_s: how long it lives after its holder was last heard of. The leader measures that, and ends it by `End`.
    """

    ttl_s: float
    lock: str = ""


class End(Command, frozen=True):
    """End a lease: its keys are deleted, and the next in line has its lock. Gives its number, or 0 if it had ended."""

    lease: int


AnyCommand: TypeAlias = Put | Append | CompareAndSet | Delete | Grant | End


class Refusal(enum.StrEnum):
    """Why a command has done nothing."""

    NOT_HELD = "not held"
    """The token is not that of a lock's holder."""
    NO_LEASE = "no lease"
    """The lease that it names has ended."""
    TOO_LONG = "too long"
    """The value would be larger than any may be."""
    FULL = "full"
    """The store has no room for more."""


Result: TypeAlias = int | Refusal
"""Plain values, so that they are the same once they have been stored and read back."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(AnyCommand)


def encode(command: AnyCommand) -> bytes:
    """A command for the log."""
    return _encoder.encode(command)


def decode(data: bytes) -> AnyCommand:
    """A command of the log. Raises UnknownCommand for one that this version does not know."""
    try:
        return _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise UnknownCommand(
            f"a newer version of the store has written a command: update this one ({error})"
        ) from error
