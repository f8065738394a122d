"""What a Raft node keeps on its disk: a journal in segments, and the application's state at the latest snapshot.

Nothing is ever changed in place. An entry replaces what the journal has from its index on, so that cutting the log is a
write like any other; and whole segments go when a snapshot has taken their place. The format is in `records`.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Iterable

from rpcfw.crash_points import crash_point
from rpcfw.raft.core import Entry, HardState, Ready, Snapshot, Stored
from rpcfw.raft.records import HEADER, JournalDamaged, Record, Restored, decode, encode
from rpcfw.storage import Storage

_SEGMENT, _STATE = "log-", "state-"
_PIECE_BYTES = 4 * 2**20


class JournalContents:
    """What the records written so far amount to."""

    def __init__(self, stored: Stored) -> None:
        self.hard_state = stored.hard_state
        self.snapshot = stored.snapshot
        self.entries = [*stored.entries]

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot.index

    def add(self, record: Record) -> None:
        if isinstance(record, Entry):
            if self.entries and record.index <= self.entries[-1].index:
                del self.entries[max(0, record.index - self.entries[0].index) :]
            if self.entries and record.index != self.entries[-1].index + 1:
                raise JournalDamaged(f"entry {record.index} follows entry {self.entries[-1].index}")
            self.entries.append(record)
        elif isinstance(record, HardState):
            self.hard_state = record
        elif isinstance(record, Restored):
            self.snapshot, self.entries = record.snapshot, []
        elif record.index >= self.snapshot.index:  # one of the leader may have come first
            self.snapshot = record

    def stored(self) -> Stored:
        if self.entries and self.entries[0].index > self.snapshot.index + 1:
            raise JournalDamaged(
                f"entries {self.snapshot.index + 1} to {self.entries[0].index - 1} are missing"
            )
        return Stored(self.hard_state, self.snapshot, tuple(self.entries))


class Journal:
    """Writes what a node's `Ready`s ask for. Make it with `Journal.open`.

    After an error of the disk it writes nothing more, as nobody knows what is on it: open it again.
    """

    def __init__(
        self, storage: Storage, stored: Stored, segments: dict[int, int], segment_bytes: int
    ) -> None:
        self._storage = storage
        self._segment_bytes = segment_bytes
        self._segments = segments
        """By number, where the log ended when the segment was begun."""
        self._size = segment_bytes  # of the last one; what was found is not added to
        self._hard_state, self._snapshot = stored.hard_state, stored.snapshot
        self._last_index = stored.entries[-1].index if stored.entries else stored.snapshot.index
        self._queue: list[Record] = []
        self._queued: asyncio.Future[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None

    @classmethod
    async def open(
        cls, storage: Storage, first: Stored | None = None, *, segment_bytes: int = 8 * 2**20
    ) -> tuple[Journal, Stored]:
        """Read what is there, without the end that a crash has torn: the journal, and what the node starts with.

        Args:
            storage: of this node alone.
            first: what a node without a journal starts with: `Stored.first("n1", "n2", "n3")`, or nothing.
            segment_bytes: a segment that has reached this size is followed by another one.

        Raises:
            JournalDamaged: what was synced is not there.
        """
        names = [name for name in await storage.list_files() if name.startswith(_SEGMENT)]
        log, segments = JournalContents(first or Stored()), dict[int, int]()
        for name in names:
            number = int(name.removeprefix(_SEGMENT))
            if segments and number - 1 not in segments:
                raise JournalDamaged(f"{_name(number - 1)} is missing")
            content = await storage.read(name)
            records, end = decode(content, name)
            if name != names[-1] and (end < len(content) or not records):
                raise JournalDamaged(f"{name} is damaged at byte {end}, and others follow it")
            if not records:
                await storage.remove(name)
                break
            segments[number] = log.last_index
            for record in records:
                log.add(record)
            if name == names[-1]:
                # What a process wrote before it died may be in memory only, and after a sync that failed no other one
                # brings it to the disk. So it is written anew before the node confirms it to others.
                await storage.replace(name, content[:end])
        stored = log.stored()
        return cls(storage, stored, segments, segment_bytes), stored

    # ------------------------------------------------------------------------------------------------- writing

    def write(self, ready: Ready) -> asyncio.Future[None]:
        """Write what a `Ready` asks for, in the order of the calls. The future is done when it is synced.

        All that is asked for while a sync is under way shares the next one (group commit).
        """
        records: list[Record] = [] if ready.hard_state is None else [ready.hard_state]
        if ready.snapshot is not None:
            records.append(Restored(ready.snapshot))
        return self._add([*records, *ready.entries])

    def _add(self, records: Iterable[Record]) -> asyncio.Future[None]:
        if self._failure is not None:
            raise RuntimeError("the journal cannot write since an error; open it again") from self._failure
        if self._queued is None:
            self._queued = asyncio.get_running_loop().create_future()
        self._queue += records
        if self._writing is None:
            self._writing = asyncio.create_task(self._write_queue())
        return asyncio.shield(self._queued)

    async def _write_queue(self) -> None:
        while self._queued is not None:
            records, done = self._queue, self._queued
            self._queue, self._queued = [], None
            try:
                if records:
                    await self._sync(records)
            except BaseException as error:
                self._failure = error
                for waiting in (done, self._queued):
                    if waiting is not None and isinstance(error, asyncio.CancelledError):
                        waiting.cancel()
                    elif waiting is not None:
                        waiting.set_exception(OSError(f"the journal was not written: {error!r}"))
                if not isinstance(error, Exception):
                    raise
                return
            done.set_result(None)
        self._writing = None

    async def close(self) -> None:
        """Let the write that is under way end. What was not synced by then was promised to nobody."""
        if self._writing is not None:
            await asyncio.wait([self._writing])

    async def _sync(self, records: list[Record]) -> None:
        begins = self._size >= self._segment_bytes
        if begins:
            number = max(self._segments, default=0) + 1
            self._segments[number] = self._last_index
            self._size = 0
            records = [self._hard_state, self._snapshot, *records]  # earlier segments may go
        name = _name(max(self._segments))
        data = b"".join([HEADER if begins else b"", *(encode(record, self._size) for record in records)])
        await self._storage.append(name, data, sync=True)
        self._size += len(data)
        for record in records:
            if isinstance(record, Entry):
                self._last_index = record.index
            elif isinstance(record, HardState):
                self._hard_state = record
            elif isinstance(record, Restored):
                self._snapshot, self._last_index = record.snapshot, record.snapshot.index
            elif record.index >= self._snapshot.index:
                self._snapshot = record

    # ------------------------------------------------------------------------------------------------ snapshots

    async def save_state(self, snapshot: Snapshot, state: bytes) -> None:
        """Keep the application's state at a snapshot. Do so before a node takes the leader's `InstallSnapshot`.

        It is written in pieces, between which the log gets its turn at the disk. So it must not be the state of the
        snapshot that the log begins with: a crash would leave a part of it.
        """
        name, checksum = _state(snapshot), await asyncio.to_thread(zlib.crc32, state)
        await self._storage.replace(name, checksum.to_bytes(4, "big") + state[:_PIECE_BYTES])
        for start in range(_PIECE_BYTES, len(state), _PIECE_BYTES):
            await self._storage.append(name, state[start : start + _PIECE_BYTES])
            await self._storage.sync(name)

    async def load_state(self, snapshot: Snapshot) -> bytes | None:
        """The application's state at the snapshot that was found; None where the log begins at its first entry.

        Raises:
            JournalDamaged: it is not what was saved.
        """
        if not snapshot.index:
            return None
        try:
            content = await self._storage.read(_state(snapshot))
        except FileNotFoundError:
            raise JournalDamaged(f"{_state(snapshot)} is missing") from None
        state = content[4:]
        if (await asyncio.to_thread(zlib.crc32, state)).to_bytes(4, "big") != content[:4]:
            raise JournalDamaged(f"{_state(snapshot)} is damaged")
        return state

    async def compact(self, snapshot: Snapshot, state: bytes, first: int) -> None:
        """Let a snapshot of this node take the place of entries, and remove the segments that nobody needs any more.

        Args:
            snapshot: from `Node.snapshot_at`.
            state: the application's, after the snapshot's last entry.
            first: the first entry to keep, for followers that are a little behind.
        """
        await self.save_state(snapshot, state)
        crash_point("state saved")
        await self._add([snapshot])
        first = min(first, snapshot.index + 1)
        while len(self._segments) > 1:
            oldest, next_one = sorted(self._segments)[:2]
            if self._segments[next_one] >= first:
                break
            await self._storage.remove(_name(oldest))
            del self._segments[oldest]
        for name in await self._storage.list_files():
            if name.startswith(_STATE) and name < _state(snapshot):
                await self._storage.remove(name)


def _name(segment: int) -> str:
    return f"{_SEGMENT}{segment:010}"


def _state(snapshot: Snapshot) -> str:
    return f"{_STATE}{snapshot.index:020}-{snapshot.term}"
