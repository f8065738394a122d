"""The store as a state machine: keys, leases and locks, changed by commands alone. No clock, no network, no asyncio."""

from __future__ import annotations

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

# Every member must refuse the same commands, so these are no settings.
MAX_VALUE_BYTES = 256 * 1024
MAX_BYTES = 64 * 2**20
MAX_LEASES = 10_000
_MANY = 100
"""If a lease has at least this number of keys, they are removed from the sorted list in one pass."""
_OVERHEAD_BYTES = 100
"""What a key takes beside its name and value."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A key with its value.

    Attributes:
        revision: of the store when the value was set.
        lease: the key is deleted when this lease ends; 0 for never.
    """

    key: str
    value: bytes
    revision: int
    lease: int = 0


class Lease(msgspec.Struct, frozen=True):
    """What lives as long as its holder is heard of.

    Attributes:
        number: later leases have higher ones.
        ttl_s: how long it lives without a sign of its holder.
        lock: the lock that it stands in line for, and holds when it is the first; empty for none.
    """

    number: int
    ttl_s: float
    lock: str = ""


class _State(msgspec.Struct, array_like=True):
    """A snapshot. What else a machine has follows from it."""

    format: int
    revision: int
    entries: list[Entry]
    leases: list[Lease]
    changes_after: int
    changes: list[Change]


class StoreMachine:
    """The state that every member has.

    Attributes:
        revision: grows with each change and each lease.
        entries: by key.
        leases: by number.
        changes: the latest ones.
        on_change: is told the key of each change as it happens, or None after `load`.
        on_turn: is told the number of each lease that has ended, or got its lock from another one.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[str | None], object] = lambda key: None
        self.on_turn: Callable[[int], object] = lambda lease: None
        self._take(_State(FORMAT, 0, [], [], 0, []))

    # ------------------------------------------------------------------------------------------------- to read

    @property
    def bytes_used(self) -> int:
        """How much of `MAX_BYTES` is taken."""
        return self._bytes

    def scan(self, prefix: str, after: str = "") -> Iterator[Entry]:
        """Entries whose keys begin so, in order, after that key."""
        for index in range(bisect_left(self._keys, max(prefix, after)), len(self._keys)):
            key = self._keys[index]
            if not key.startswith(prefix):
                return
            if key != after:
                yield self.entries[key]

    def holder(self, lock: str) -> int:
        """The lease that holds a lock; 0 where it is free."""
        return next(iter(self._lines.get(lock, ())), 0)

    def holds(self, lease: int) -> bool:
        """Whether a lease holds the lock that it names. Then its number is the lock's fencing token."""
        found = self.leases.get(lease)
        return found is not None and bool(found.lock) and self.holder(found.lock) == lease

    # ------------------------------------------------------------------------------------------------- commands

    def apply(self, command: bytes) -> Result:
        """Do what a command says, or nothing; see the commands for what it gives."""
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
        """Delete an entry, but for its place in `_keys`."""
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
        """The whole state."""
        changes = self.changes
        entries, leases = [*self.entries.values()], [*self.leases.values()]
        state = _State(FORMAT, self.revision, entries, leases, changes.after, changes.kept)
        return msgspec.msgpack.encode(state)

    def load(self, state: bytes) -> None:
        """Replace the state by one that `save` gave.

        Raises:
            ValueError: a newer version wrote it.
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
        """The leases that want each lock, in the order of their numbers. The first one holds it."""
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
