"""The store's services for keys, watches, leases and locks. Limits are declared in the parameter types."""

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
    """The lock is no longer held and may belong to another client. The operation had no effect."""

    token: int

    def __str__(self) -> str:
        return f"the lock with the token {self.token} is lost: it was released or not renewed in time"


class LeaseEnded(rpcfw.ServiceError):
    """The lease has ended, and its keys have been deleted."""

    lease: int

    def __str__(self) -> str:
        return f"lease {self.lease} has ended: it was released or not renewed in time"


class TooLarge(rpcfw.ServiceError):
    """The operation would exceed a size limit."""

    reason: str

    def __str__(self) -> str:
        return self.reason


class ChangesGone(rpcfw.ServiceError):
    """The requested changes are no longer buffered. The watch started too late, or its reader is too slow."""

    after: int
    first: int

    def __str__(self) -> str:
        return (
            f"the changes after revision {self.after} are no longer available (only those after {self.first}): "
            "read the keys again and watch from their revision"
        )


class Writer(msgspec.Struct, frozen=True):
    """Identifies a write so that duplicates can be ignored.

    Attributes:
        session: the session ID from `open_session`.
        number: the write's sequence number within the session, starting at 1.
    """

    session: Annotated[int, msgspec.Meta(ge=1)]
    number: Annotated[int, msgspec.Meta(ge=1)]


class Page(msgspec.Struct, frozen=True):
    """A page of entries, ordered by key.

    Attributes:
        revision: the store's revision at the time of the read.
        is_last: whether this is the last page.
    """

    entries: list[Entry]
    revision: int
    is_last: bool = True


class News(msgspec.Struct, frozen=True):
    """A message in a watch stream.

    Attributes:
        changes: the changes since the previous message. May be empty.
        revision: the revision up to which all changes have been sent.
    """

    changes: list[Change]
    revision: int


class ServerStatus(msgspec.Struct, frozen=True):
    """The state of a server.

    Attributes:
        role: leader, follower or candidate.
        commit: the index of the last log entry that the server knows to be committed.
        applied: the index of the last entry applied to its store.
        voters: the cluster's members, as known to this server.
        bytes_used: the total size of keys and values.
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
    """The key-value service. The leader handles calls, and other servers redirect callers to it.

    Writes are numbered, so they are idempotent and safe to retry.
    """

    @rpcfw.idempotent
    async def get(self, key: Key, stale: bool = False) -> Entry | None:
        """Return the entry for a key. If `stale`, read this server's copy, which may be out of date."""
        ...

    @rpcfw.idempotent
    async def scan(self, prefix: Prefix = "", after: Prefix = "", stale: bool = False) -> Page:
        """Return a page of the entries that have `prefix` and whose keys sort after `after`."""
        ...

    @rpcfw.idempotent
    async def open_session(self) -> int:
        """Open a session for writing. The servers remember the last 100 writes of each session."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded, LockLost, TooLarge])
    async def put(self, writer: Writer, key: Key, value: Value, lease: Number = 0, token: Number = 0) -> int:
        """Set a value and return its revision. `lease` limits the key's lifetime, and `token` requires a lock."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LockLost, TooLarge])
    async def append(self, writer: Writer, key: Key, value: Value, token: Number = 0) -> int:
        """Append to a value and return its revision."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded, LockLost, TooLarge])
    async def compare_and_set(  # the parameters of `put`, plus the revision
        self,
        writer: Writer,
        key: Key,
        revision: Number,
        value: Value | None,
        lease: Number = 0,
        token: Number = 0,
    ) -> int:
        """Set or delete a value if its revision matches (0 for a missing key). Return 0 if it does not match."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LockLost])
    async def delete(self, writer: Writer, key: Key, token: Number = 0) -> int:
        """Delete a key. Return the new revision, or 0 if the key does not exist."""
        ...

    @rpcfw.method(raises=[ChangesGone], subscription=True)
    def watch(self, key: Prefix, is_prefix: bool = False, after: Number | None = None) -> AsyncIterator[News]:
        """Stream the changes to a key or prefix after a revision, or from now. The first message is immediate."""
        ...

    @rpcfw.idempotent
    async def status(self) -> ServerStatus:
        """Return this server's status."""
        ...


@rpcfw.service("store.Leases")
class LeaseService(Protocol):
    """Leases, and locks that leases queue for. A lock's fencing token is the number of its holder's lease."""

    @rpcfw.idempotent
    @rpcfw.method(raises=[TooLarge])
    async def grant(self, writer: Writer, ttl_s: TtlS, lock: Prefix = "") -> int:
        """Create a lease and return its number. It expires if `keep` is not called for `ttl_s`."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[LeaseEnded])
    async def keep(self, lease: Number, wait_s: WaitS = 0.0) -> bool:
        """Renew a lease, and return whether it holds its lock. Waits up to `wait_s` for the lock."""
        ...

    @rpcfw.idempotent
    async def end(self, lease: Number) -> None:
        """End a lease, deleting its keys and releasing its lock."""
        ...


@rpcfw.service("store.Servers")
class ServersService(Protocol):
    """Cluster membership."""

    @rpcfw.idempotent
    async def change(self, servers: Annotated[list[str], msgspec.Meta(min_length=1, max_length=15)]) -> None:
        """Replace the cluster's members with `servers`."""
        ...

    @rpcfw.idempotent
    async def add(self, server: str) -> None:
        """Add `server` to the cluster's current members."""
        ...
