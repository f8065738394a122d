"""The services of the store: keys and their changes, leases and locks. The limits are part of the types."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated, Protocol

import msgspec

import rpcfw
from examples.consensus.store.changes import Change
from examples.consensus.store.machine import MAX_VALUE_BYTES, Entry

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
Prefix = Annotated[str, msgspec.Meta(max_length=512)]
Value = Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE_BYTES)]
Number = Annotated[int, msgspec.Meta(ge=0)]
"""A revision, a lease or a token."""
TtlS = Annotated[float, msgspec.Meta(ge=1, le=86_400)]
WaitS = Annotated[float, msgspec.Meta(ge=0, le=60)]
PAGE_ENTRIES = 1000
PAGE_BYTES = 2**20


class LockLost(rpcfw.ServiceError):
    """The lock is not held any more, and somebody else may have it. What was asked for has not been done."""

    token: int

    def __str__(self) -> str:
        return f"the lock with the token {self.token} is lost: its holder was not heard of for too long, or left it"


class LeaseEnded(rpcfw.ServiceError):
    """The lease has ended, and its keys are gone."""

    lease: int

    def __str__(self) -> str:
        return f"lease {self.lease} has ended: its holder was not heard of for too long, or ended it"


class TooLarge(rpcfw.ServiceError):
    """There is no room for this."""

    reason: str

    def __str__(self) -> str:
        return self.reason


class ChangesGone(rpcfw.ServiceError):
    """A watch wants changes that are not known any more: it began too late, or its reader is too slow."""

    after: int
    first: int

    def __str__(self) -> str:
        return (
            f"the changes after revision {self.after} are gone, the first one that can be had is after {self.first}: "
            "read the keys anew, and watch from their revision on"
        )


class Writer(msgspec.Struct, frozen=True):
    """Identifies one write, so that repetitions have no effect.

    Attributes:
        session: what `open_session` gave.
        number: 1 for the session's first write.
    """

    session: Annotated[int, msgspec.Meta(ge=1)]
    number: Annotated[int, msgspec.Meta(ge=1)]


class Page(msgspec.Struct, frozen=True):
    """Some entries, in the order of their keys.

    Attributes:
        revision: of the store when they were read.
        is_last: whether there are no further ones.
    """

    entries: list[Entry]
    revision: int
    is_last: bool = True


class News(msgspec.Struct, frozen=True):
    """What has happened in a store.

    Attributes:
        changes: since the last news, perhaps none.
        revision: the changes up to this one are told.
    """

    changes: list[Change]
    revision: int


class ServerStatus(msgspec.Struct, frozen=True):
    """The state of a server.

    Attributes:
        role: leader, follower or candidate.
        commit: the last entry of the log that it knows to be chosen.
        applied: the last one that its store has.
        voters: all servers, as far as it knows.
        bytes_used: by keys and values.
    """

    address: str
    role: str
    term: int
    leader: str | None
    commit: int
    applied: int
    voters: list[str]
    revision: int
    keys: int
    bytes_used: int
    leases: int


@rpcfw.service("store.Store")
class StoreService(Protocol):
    """Keys and values. The leader answers; any other server sends the call on to it.

    Every method may be called again, as a write has its number: hence `idempotent`.
    """

    @rpcfw.idempotent
    async def get(self, key: Key, stale: bool = False) -> Entry | None:
        """The value of a key. A stale one is what the asked server has, which may be behind."""
        ...

    @rpcfw.idempotent
    async def scan(self, prefix: Prefix = "", after: Prefix = "", stale: bool = False) -> Page:
        """The entries with this prefix whose keys follow `after`, as many as fit."""
        ...

    @rpcfw.idempotent
    async def open_session(self) -> int:
        """Begin to write. The servers remember the latest hundred writes of each session."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded, LockLost, TooLarge])
    async def put(self, writer: Writer, key: Key, value: Value, lease: Number = 0, token: Number = 0) -> int:
        """Set a value; gives its revision. The key ends with its lease. A token has to be that of the lock's holder."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LockLost, TooLarge])
    async def append(self, writer: Writer, key: Key, value: Value, token: Number = 0) -> int:
        """Add to the end of a value; gives its revision."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded, LockLost, TooLarge])
    async def compare_and_set(  # what `put` has, and the revision
        self,
        writer: Writer,
        key: Key,
        revision: Number,
        value: Value | None,
        lease: Number = 0,
        token: Number = 0,
    ) -> int:
        """Set a value, or delete it by None, if its revision is this, or 0 and there is none. Gives 0 if it is not."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LockLost])
    async def delete(self, writer: Writer, key: Key, token: Number = 0) -> int:
        """Delete a key; gives 0 where there is none."""
        ...

    @rpcfw.method(raises=[ChangesGone])
    def watch(self, key: Prefix, is_prefix: bool = False, after: Number | None = None) -> AsyncIterator[News]:
        """The changes of a key, or of all that begin so, after a revision or from now on. First news come at once."""
        ...

    @rpcfw.idempotent
    async def status(self) -> ServerStatus:
        """How the asked server does."""
        ...


@rpcfw.service("store.Leases")
class LeaseService(Protocol):
    """Leases, and locks, which leases stand in line for. A lock's fencing token is the number of its holder's lease."""

    @rpcfw.idempotent
    @rpcfw.method(raises=[TooLarge])
    async def grant(self, writer: Writer, ttl_s: TtlS, lock: Prefix = "") -> int:
        """Begin a lease; gives its number. It ends when `keep` is not called for `ttl_s`."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded])
    async def keep(self, lease: Number, wait_s: WaitS = 0.0) -> bool:
        """Renew a lease, and return whether it has its lock. Waits up to `wait_s` for the lock."""
        ...

    @rpcfw.idempotent
    async def end(self, lease: Number) -> None:
        """End a lease. Its keys are deleted, and its lock is free."""
        ...


@rpcfw.service("store.Servers")
class ServersService(Protocol):
    """The servers themselves."""

    @rpcfw.idempotent
    async def change(self, servers: Annotated[list[str], msgspec.Meta(min_length=1, max_length=15)]) -> None:
        """Let these servers keep the store from now on."""
        ...
