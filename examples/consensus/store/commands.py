"""The commands in the store's log, and their results.

Each command is a msgpack array that starts with its name. Logs outlive the version that wrote them, so a new field must
come last and have a default. Do not propose a new command until every server supports it.
"""

import enum

import msgspec

from rpcfw.raft.machine import UnknownCommand


class Command(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Base class for commands."""


class Put(Command, frozen=True):
    """Set a key. The result is the new revision.

    Attributes:
        lease: the lease whose end deletes the key, or 0 for none.
        token: the fencing token of a lock that must be held, or 0 for none.
    """

    key: str
    value: bytes
    lease: int = 0
    token: int = 0


class Append(Command, frozen=True):
    """Append to a value, creating the key if necessary. The result is the new revision."""

    key: str
    value: bytes
    token: int = 0


class CompareAndSet(Command, frozen=True):
    """Set a key if it has the given revision, which is 0 for a missing key. A value of None deletes the key.

    The result is the new revision, or 0 if the revision does not match.
    """

    key: str
    revision: int
    value: bytes | None
    lease: int = 0
    token: int = 0


class Delete(Command, frozen=True):
    """Delete a key. The result is the new revision, or 0 if the key does not exist."""

    key: str
    token: int = 0


class Grant(Command, frozen=True):
    """Create a lease, optionally queued for a lock. The result is its number, which always increases.

    Attributes:
        ttl_s: how long the lease lasts without renewal. The leader tracks this and proposes `End`.
    """

    ttl_s: float
    lock: str = ""


class End(Command, frozen=True):
    """End a lease, deleting its keys and passing on its lock. The result is its number, or 0 if it had ended."""

    lease: int


AnyCommand = Put | Append | CompareAndSet | Delete | Grant | End


class Refusal(enum.StrEnum):
    """The reason why a command had no effect."""

    NOT_HELD = "not held"
    """The token does not belong to the holder of a lock."""
    NO_LEASE = "no lease"
    """The lease has ended."""
    TOO_LONG = "too long"
    """The value would exceed the size limit."""
    FULL = "full"
    """The store is full."""


Result = int | Refusal
"""The result of a command. It uses built-in types so that it is unchanged by serialization."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(AnyCommand)


def encode(command: AnyCommand) -> bytes:
    """Encode a command for the log."""
    return _encoder.encode(command)


def decode(data: bytes) -> AnyCommand:
    """Decode a command from the log. Raises UnknownCommand if this version does not support it."""
    try:
        return _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise UnknownCommand(
            f"a newer version of the store has written a command: update this one ({error})"
        ) from error
