"""Persistent storage for a Raft node's log and snapshots."""

# The journal is append-only. An entry supersedes all earlier records from its index onwards, so truncation is an
# ordinary write. Whole segments are deleted after a snapshot. The format is defined in `records`.

import asyncio
import io
import re
import zlib
from collections.abc import Iterable
from dataclasses import replace

from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.runtime.shielding import shielded
from rpcfw._core.text.logs import get_logger
from rpcfw.crash_points import crash_point
from rpcfw.raft.core import Entry, HardState, Ready, Snapshot, Stored
from rpcfw.raft.core.log import Log
from rpcfw.raft.records import HEADER, JournalDamaged, Record, Restored, decode, encode, is_torn
from rpcfw.storage import Storage

logger = get_logger("rpcfw_raft")

_SEGMENT, _STATE = "log-", "state-"
_PIECE_BYTES = 4 * 2**20
RECOVER_SOLE_VOTER = (
    "If the cluster has another voter, restart this member with an empty directory and `rpcfw run --join`. Otherwise, "
    "restore a backup into an empty directory; `rpcfw raft salvage --force` creates one from the remaining commands"
)


class JournalContents:
    """The Raft state that is rebuilt by replaying the journal files at startup."""

    def __init__(self, stored: Stored) -> None:
        self.hard_state = stored.hard_state
        self.snapshot = stored.snapshot
        self.entries = [*stored.entries]
        # The last log index at the start of each segment, by segment number.
        self.segments: dict[int, int] = {}

    async def read(self, storage: Storage, *, force: bool = False) -> tuple[str, bytes, int]:
        """Replay the files without changing them. With `force`, stop at the first damage instead of raising.

        Returns:
            The name and content of the last file that was read, and the offset at which its valid records end.
        """
        names = [name for name in await storage.list_files() if re.fullmatch(rf"{_SEGMENT}\d+", name)]
        name = ""
        content = b""
        end = 0
        for name in names:
            number = int(name.removeprefix(_SEGMENT))
            if self.segments and number - 1 not in self.segments:
                raise JournalDamaged(f"journal file {_segment_file(number - 1)} is missing")
            content = await storage.read(name)
            records, end = decode(content, name, force=force)
            self.segments[number] = self.last_index
            for record in records:
                self.add(record)
            if name != names[-1] and (end < len(content) or not records):
                if force:
                    break
                raise JournalDamaged(
                    f"journal file {name} is damaged at byte {end}; only the newest file may end with a partial write"
                )
        return name, content, end

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot.index

    def add(self, record: Record) -> None:
        if isinstance(record, Entry):
            if self.entries and record.index <= self.entries[-1].index:
                del self.entries[max(0, record.index - self.entries[0].index) :]
            if self.entries and record.index != self.entries[-1].index + 1:
                raise JournalDamaged(
                    f"the journal has a gap: entry {record.index} follows entry {self.entries[-1].index}"
                )
            self.entries.append(record)
        elif isinstance(record, HardState):
            self.hard_state = record
        elif isinstance(record, Restored):
            self.snapshot, self.entries = record.snapshot, []
        elif record.index >= self.snapshot.index:
            # A newer snapshot from the leader may have been written first.
            self.snapshot = record

    def stored(self) -> Stored:
        if self.entries and self.entries[0].index > self.snapshot.index + 1:
            raise JournalDamaged(
                f"journal entries {self.snapshot.index + 1} to {self.entries[0].index - 1} are missing"
            )
        return Stored(self.hard_state, self.snapshot, tuple(self.entries))


class Journal:
    """The write-ahead log that stores a Raft node's term, vote and entries. Create it with `Journal.open`.

    After a disk error the contents are unknown, so the journal rejects further writes until it is reopened.
    """

    def __init__(
        self, storage: Storage, stored: Stored, segments: dict[int, int], segment_bytes: int
    ) -> None:
        self._storage = storage
        self._segment_bytes = segment_bytes
        self._segments = segments
        """The last log index at the start of each segment, by segment number."""
        # The size of the last segment. An existing one counts as full, so the first write starts a new segment.
        self._size = segment_bytes
        self._hard_state, self._snapshot = stored.hard_state, stored.snapshot
        self._last_index = stored.entries[-1].index if stored.entries else stored.snapshot.index
        self._queue: list[Record] = []
        self._queue_synced: asyncio.Future[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None

    @classmethod
    async def open(
        cls,
        storage: Storage,
        first: Stored | None = None,
        *,
        segment_bytes: int = 8 * 2**20,
        acknowledged: int = 0,
    ) -> tuple[Journal, Stored]:
        """Open a journal and return it with the node's stored state. A partial write left by a crash is discarded.

        If the last write is corrupt, it may have been acknowledged. It is discarded too, but the node then does not
        count towards a majority until it has caught up with a leader.

        Args:
            storage: the node's storage, which must not be shared.
            first: the initial state if there is no journal yet, such as `Stored.first("n1", "n2", "n3")`.
            segment_bytes: the size at which a new segment is started.
            acknowledged: the index of a committed entry that the journal is known to have held.

        Raises:
            JournalDamaged: if earlier data is missing or corrupt, or if the last write is corrupt and the journal
                lists no other voter from which to recover it.
        """
        log = JournalContents(first or Stored())
        name, content, end = await log.read(storage)
        stored = log.stored()
        # A segment without a complete record is deleted below.
        kept = content[:end] if end > len(HEADER) else b""
        is_corrupt = end < len(content) and not is_torn(content, end)
        is_truncated = bool(log.segments) and max(log.last_index, log.snapshot.index) < acknowledged
        if is_corrupt or is_truncated:
            damage = (
                f"journal file {name} is damaged at byte {end}, in a write that may have been acknowledged"
            )
            if not is_corrupt:
                damage = f"journal file {name} ends before entry {acknowledged}, which was acknowledged"
            # Recovery needs another voter. The lost write may have added one, so the message covers both cases.
            if len(stored.configurations[-1].voters) < 2:
                raise JournalDamaged(f"{damage}. {RECOVER_SOLE_VOTER}")
            logger.error("%s; this member does not count towards a majority until it has caught up", damage)
            # One atomic replacement removes the damage and records the recovery.
            # The random number identifies this recovery (see `core.recovery`). 0 would mean "not recovering".
            hard_state = replace(stored.hard_state, recovery=new_rng().getrandbits(62) + 1)
            stored = replace(stored, hard_state=hard_state)
            # The damaged write may have started the segment, so repeat both records that a segment starts with.
            kept = (kept or HEADER) + encode(hard_state, end) + encode(stored.snapshot, end)
        elif dropped := len(content) - len(kept):
            logger.warning(
                "dropped %d bytes of an incomplete write from the end of journal file %s. This is expected after "
                "a crash; otherwise the file was damaged, and acknowledged commands may be missing from it",
                dropped,
                name,
            )
        if kept:
            # The data that was just read may exist only in the page cache. If an fsync failed before the restart,
            # another fsync can succeed without writing that data. Rewrite the segment before the node acknowledges its
            # entries.
            await storage.replace(name, kept)
        elif name:
            await storage.remove(name)
            log.segments.popitem()
        return cls(storage, stored, log.segments, segment_bytes), stored

    # ------------------------------------------------------------------------------------------------- writing

    def write(self, ready: Ready) -> asyncio.Future[None]:
        """Queue the writes of a `Ready` and return a future that completes when they are synced.

        Writes are performed in order. Those queued during a sync share the next one (group commit).
        """
        records: list[Record] = [] if ready.hard_state is None else [ready.hard_state]
        if ready.snapshot is not None:
            records.append(Restored(ready.snapshot))
        return self._add([*records, *ready.entries])

    def _add(self, records: Iterable[Record]) -> asyncio.Future[None]:
        if self._failure is not None:
            raise RuntimeError("the journal must be reopened after a write error") from self._failure
        if self._queue_synced is None:
            self._queue_synced = asyncio.get_running_loop().create_future()
        self._queue += records
        if self._writing is None:
            self._writing = asyncio.create_task(self._write_queue())
        return shielded(self._queue_synced)

    async def _write_queue(self) -> None:
        while self._queue_synced is not None:
            records, done = self._queue, self._queue_synced
            self._queue, self._queue_synced = [], None
            try:
                if records:
                    await self._sync(records)
            except BaseException as error:
                self._failure = error
                for waiting in (done, self._queue_synced):
                    if waiting is not None and isinstance(error, asyncio.CancelledError):
                        waiting.cancel()
                    elif waiting is not None:
                        waiting.set_exception(OSError(f"failed to write the journal: {error!r}"))
                if not isinstance(error, Exception):
                    raise
                return
            done.set_result(None)
        self._writing = None

    async def close(self) -> None:
        """Wait for any disk write in progress to finish."""
        if self._writing is not None:
            await asyncio.wait([self._writing])

    async def _sync(self, records: list[Record]) -> None:
        starts_segment = self._size >= self._segment_bytes
        if starts_segment:
            number = max(self._segments, default=0) + 1
            self._segments[number] = self._last_index
            self._size = 0
            # Each segment repeats these two records, because compaction deletes the earlier segments.
            records = [self._hard_state, self._snapshot, *records]
        name = _segment_file(max(self._segments))
        encoded = [encode(record, self._size) for record in records]
        data = b"".join([HEADER, *encoded] if starts_segment else encoded)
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
        """Write the application state of a received snapshot to disk.

        Call this before passing `InstallSnapshot` to the node. Do not use it to overwrite the current snapshot, because
        a crash could leave the file incomplete.
        """
        # The state is written in chunks so that log writes can proceed in between.
        name, checksum = _state_file(snapshot), await asyncio.to_thread(zlib.crc32, state)
        await self._storage.replace(name, checksum.to_bytes(4, "big") + state[:_PIECE_BYTES])
        for start in range(_PIECE_BYTES, len(state), _PIECE_BYTES):
            await self._storage.append(name, state[start : start + _PIECE_BYTES])
            await self._storage.sync(name)

    async def load_state(self, snapshot: Snapshot) -> bytes | None:
        """Return the application state of a snapshot, or None if the log has never been compacted.

        Raises:
            JournalDamaged: if the state file is missing or corrupt.
        """
        if not snapshot.index:
            return None
        try:
            content = await self._storage.read(_state_file(snapshot))
        except FileNotFoundError:
            raise JournalDamaged(f"snapshot file {_state_file(snapshot)} is missing") from None
        state = await asyncio.to_thread(_verified, content)
        if state is None:
            raise JournalDamaged(f"snapshot file {_state_file(snapshot)} is damaged")
        return state

    async def compact(self, snapshot: Snapshot, state: bytes, first: int) -> None:
        """Save a local snapshot and delete the segments that are no longer needed.

        Args:
            snapshot: the result of `Node.snapshot_at`.
            state: the application state after the snapshot's last entry.
            first: the first entry to keep, for followers that lag behind.
        """
        await self.save_state(snapshot, state)
        crash_point("state saved")
        await self._add([snapshot])
        first = min(first, snapshot.index + 1)
        while len(self._segments) > 1:
            oldest, next_one = sorted(self._segments)[:2]
            oldest_ends_at = self._segments[next_one]
            if oldest_ends_at >= first:
                break
            await self._storage.remove(_segment_file(oldest))
            del self._segments[oldest]
        for name in await self._storage.list_files():
            if name.startswith(_STATE) and name < _state_file(snapshot):
                await self._storage.remove(name)


def _verified(content: bytes) -> bytes | None:
    """Return the state in a snapshot file, or None if its checksum is wrong."""
    state, checksum = io.BytesIO(), 0
    for start in range(4, len(content), _PIECE_BYTES):  # one large copy would hold the GIL
        piece = memoryview(content)[start : start + _PIECE_BYTES]
        checksum = zlib.crc32(piece, checksum)
        state.write(piece)
    return state.getvalue() if checksum.to_bytes(4, "big") == content[:4] else None


def _segment_file(segment: int) -> str:
    return f"{_SEGMENT}{segment:010}"


def _state_file(snapshot: Snapshot) -> str:
    return f"{_STATE}{snapshot.index:020}-{snapshot.term}"


async def snapshots_in(storage: Storage) -> list[Snapshot]:
    """Return the index and term of each state file, oldest first."""
    names = sorted(name for name in await storage.list_files() if re.fullmatch(rf"{_STATE}\d+-\d+", name))
    return [Snapshot(int(index), int(term)) for _, index, term in (name.split("-") for name in names)]


async def unreached_snapshot(storage: Storage, stored: Stored) -> str | None:
    """Describe the damage if the journal of a sole voter ends before one of its snapshots.

    A sole voter receives no snapshots, so its own journal has reached each one.
    """
    if len(stored.configurations[-1].voters) > 1:
        return None
    last_index = Log(stored.snapshot, stored.entries).last_index
    for snapshot in await snapshots_in(storage):
        if snapshot.index > last_index:
            return f"the journal is missing or ends before snapshot file {_state_file(snapshot)}"
    return None
