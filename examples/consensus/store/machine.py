"""The store's deterministic state machine for keys, leases and locks. It performs no I/O and reads no clock."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from examples.consensus.store.changes import Change, Changes
from examples.consensus.store.commands import (
    Append,
    CompareAndSet,
    Delete,
    End,
    Grant,
    Put,
    Refusal,
    Result,
    decode,
)

FORMAT = 1

# These limits are not configurable, because every member must reject the same commands.
MAX_VALUE_BYTES = 256 * 1024
MAX_BYTES = 64 * 2**20
MAX_LEASES = 10_000
_MANY = 100
"""If a lease has at least this number of keys, they are removed from the sorted list in one pass."""
_OVERHEAD_BYTES = 100
"""Approximate memory use of an entry, excluding its key and value."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A key and its value.

    Attributes:
        revision: the store's revision when the value was set.
        lease: the lease whose end deletes the key, or 0 for none.
    """

    key: str
    value: bytes
    revision: int
    lease: int = 0


class Lease(msgspec.Struct, frozen=True):
    """A lease, which lasts as long as its holder renews it.

    Attributes:
        number: the lease ID. Later leases have higher numbers.
        ttl_s: how long the lease lasts without renewal.
        lock: the lock that the lease is queued for, or empty. The first lease in the queue holds the lock.
    """

    number: int
    ttl_s: float
    lock: str = ""


class _State(msgspec.Struct, array_like=True):
    """A snapshot. All other state is derived from it."""

    format: int
    revision: int
    entries: list[Entry]
    leases: list[Lease]
    changes_after: int
    changes: list[Change]


class StoreMachine:
    """The replicated state of the store.

    Attributes:
        revision: a counter that increases with each change and each new lease.
        entries: the entries by key.
        leases: the leases by number.
        changes: the recent changes.
        on_change: called with the key of each change, or with None after `load`.
        on_turn: called with the number of each lease that ends or takes over a lock.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[str | None], object] = lambda key: None
        self.on_turn: Callable[[int], object] = lambda lease: None
        self._take(_State(FORMAT, 0, [], [], 0, []))

    # ------------------------------------------------------------------------------------------------- queries

    @property
    def bytes_used(self) -> int:
        """How much of `MAX_BYTES` is taken."""
        return self._bytes

    def scan(self, prefix: str, after: str = "") -> Iterator[Entry]:
        """Yield the entries that have `prefix` and whose keys sort after `after`, in order."""
        for index in range(bisect_left(self._keys, max(prefix, after)), len(self._keys)):
            key = self._keys[index]
            if not key.startswith(prefix):
                return
            if key != after:
                yield self.entries[key]

    def holder(self, lock: str) -> int:
        """Return the lease that holds a lock, or 0 if the lock is free."""
        return next(iter(self._lines.get(lock, ())), 0)

    def holds(self, lease: int) -> bool:
        """Return whether a lease holds its lock. If so, its number is the lock's fencing token."""
        found = self.leases.get(lease)
        return found is not None and bool(found.lock) and self.holder(found.lock) == lease

    # ------------------------------------------------------------------------------------------------- commands

    def apply(self, command: bytes) -> Result:
        """Apply a command and return its result, which each command class describes."""
        parsed = decode(command)
        return _ACTIONS[type(parsed)](self, parsed)

    def _on_put(self, put: Put) -> Result:
        if put.token and not self.holds(put.token):
            return Refusal.NOT_HELD
        return self._set(put.key, put.value, put.lease, self.entries.get(put.key))

    def _on_append(self, append: Append) -> Result:
        if append.token and not self.holds(append.token):
            return Refusal.NOT_HELD
        found = self.entries.get(append.key)
        if found is None:
            return self._set(append.key, append.value, 0, None)
        return self._set(append.key, found.value + append.value, found.lease, found)

    def _on_compare_and_set(self, command: CompareAndSet) -> Result:
        if command.token and not self.holds(command.token):
            return Refusal.NOT_HELD
        found = self.entries.get(command.key)
        if command.revision != (found.revision if found else 0):
            return 0
        if command.value is not None:
            return self._set(command.key, command.value, command.lease, found)
        return self._delete(found) if found else 0

    def _on_delete(self, delete: Delete) -> Result:
        if delete.token and not self.holds(delete.token):
            return Refusal.NOT_HELD
        found = self.entries.get(delete.key)
        return self._delete(found) if found else 0

    def _set(self, key: str, value: bytes, lease: int, before: Entry | None) -> Result:
        if len(value) > MAX_VALUE_BYTES:
            return Refusal.TOO_LONG
        if lease and lease not in self.leases:
            return Refusal.NO_LEASE
        grows_by = len(value) - len(before.value) if before else _size(key, value)
        if grows_by > 0 and self._bytes + grows_by > MAX_BYTES:
            return Refusal.FULL
        if before is None:
            insort(self._keys, key)
        elif before.lease:
            self._keys_of[before.lease].pop(key)
        self._bytes += grows_by
        self.revision += 1
        self.entries[key] = Entry(key, value, self.revision, lease)
        if lease:
            self._keys_of[lease][key] = None
        self._tell(key, value)
        return self.revision

    def _delete(self, entry: Entry) -> int:
        del self._keys[bisect_left(self._keys, entry.key)]
        return self._drop(entry)

    def _drop(self, entry: Entry) -> int:
        """Delete an entry without removing its key from `_keys`."""
        key = entry.key
        del self.entries[key]
        if entry.lease:
            self._keys_of[entry.lease].pop(key)
        self._bytes -= _size(key, entry.value)
        self.revision += 1
        self._tell(key, None)
        return self.revision

    def _tell(self, key: str, value: bytes | None) -> None:
        self.changes.add(Change(key, value, self.revision))
        self.on_change(key)

    def _on_grant(self, grant: Grant) -> Result:
        if len(self.leases) >= MAX_LEASES:
            return Refusal.FULL
        self.revision += 1
        self._add(Lease(self.revision, grant.ttl_s, grant.lock))
        return self.revision

    def _on_end(self, end: End) -> int:
        number = end.lease
        lease = self.leases.get(number)
        if lease is None:
            return 0
        keys = [*self._keys_of[number]]
        are_many = len(keys) >= _MANY
        for key in keys:
            (self._drop if are_many else self._delete)(self.entries[key])
        if are_many:
            self._keys[:] = [key for key in self._keys if key in self.entries]
        del self.leases[number], self._keys_of[number]
        if lease.lock:
            line = self._lines[lease.lock]
            del line[number]
            if not line:
                del self._lines[lease.lock]
        self.on_turn(number)
        self.on_turn(self.holder(lease.lock))
        return number

    def _add(self, lease: Lease) -> None:
        self.leases[lease.number] = lease
        self._keys_of[lease.number] = {}
        if lease.lock:
            self._lines.setdefault(lease.lock, {})[lease.number] = None

    # ------------------------------------------------------------------------------------------------ snapshots

    def save(self) -> bytes:
        """Serialize the whole state."""
        changes = self.changes
        entries, leases = [*self.entries.values()], [*self.leases.values()]
        state = _State(FORMAT, self.revision, entries, leases, changes.after, changes.kept)
        return msgspec.msgpack.encode(state)

    def load(self, state: bytes) -> None:
        """Replace the state with a snapshot from `save`.

        Raises:
            ValueError: the snapshot was written by a newer version.
        """
        written = msgspec.msgpack.decode(state, type=list[msgspec.Raw])[0]
        if (number := msgspec.msgpack.decode(written)) != FORMAT:
            raise ValueError(
                f"this store was written by a newer version: its format is {number}, not {FORMAT}"
            )
        self._take(msgspec.msgpack.decode(state, type=_State))
        self.on_change(None)

    def _take(self, state: _State) -> None:
        self.revision = state.revision
        self.entries = {entry.key: entry for entry in state.entries}
        self.changes = Changes(state.changes_after, state.changes)
        self._keys: list[str] = sorted(self.entries)
        self._bytes = sum(_size(entry.key, entry.value) for entry in state.entries)
        self.leases: dict[int, Lease] = {}
        self._keys_of: dict[int, dict[str, None]] = {}
        self._lines: dict[str, dict[int, None]] = {}
        """The queue of leases for each lock, ordered by number. The first one holds the lock."""
        for lease in state.leases:
            self._add(lease)
        for entry in state.entries:
            if entry.lease:
                self._keys_of[entry.lease][entry.key] = None


def _size(key: str, value: bytes) -> int:
    return len(key) + len(value) + _OVERHEAD_BYTES


_ACTIONS: dict[type, Callable[[StoreMachine, Any], Result]] = {
    Put: StoreMachine._on_put,
    Append: StoreMachine._on_append,
    CompareAndSet: StoreMachine._on_compare_and_set,
    Delete: StoreMachine._on_delete,
    Grant: StoreMachine._on_grant,
    End: StoreMachine._on_end,
}
