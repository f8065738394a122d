"""Checksums of what each log entry did on this member. Members compare them, and record them in the log.

A checksum has 8 bytes: a tag for the command and its result type (3), the kind of outcome (1) and a CRC of the value
(4). Values with different tags come from different versions of a service, and cannot be compared.
"""

import asyncio
import contextlib
import io
import struct
import zlib

from rpcfw.raft.machine import Diverged
from rpcfw.storage import FileStorage, Storage

SIZE = 8
UNKNOWN = bytes(SIZE)
"""The checksum that matches every other."""
MAX_RANGE = 32_768
"""The maximum number of checksums in a message or log entry."""
DECLARED, NOT_RUN = 254, 255
"""Values of a checksum's outcome byte: `DECLARED` for a declared error, and `NOT_RUN` for a duplicate command.

The byte is 0 for a result, and the error code plus 1 for an `RpcError`.
"""
pack = struct.Struct(">II").pack
_FILE = "acknowledged"
_FILE_HEADER = struct.Struct(">BQQII")
"""The format, `Votes.index`, the number of the preceding entry, and the size and CRC of the checksums that follow."""


def matching(ours: bytes, theirs: bytes) -> int:
    """Return the number of checksums before the first one that differs."""
    size = min(len(ours), len(theirs))
    if ours != theirs:
        for at in range(0, size, SIZE):
            one = ours[at : at + SIZE]
            other = theirs[at : at + SIZE]
            # Unequal checksums only conflict if they have the same tag (bytes 0 to 2) or another kind of outcome
            # (byte 3).
            if one != other and UNKNOWN not in (one, other) and (one[:3] == other[:3] or one[3] != other[3]):
                return at // SIZE
    return size // SIZE


def conflict(start: int, ours: bytes, their_start: int, theirs: bytes) -> bool:
    """Return whether two ranges of checksums differ where they overlap."""
    ours = ours[max(0, their_start - start) * SIZE :]
    theirs = theirs[max(0, start - their_start) * SIZE :]
    return matching(ours, theirs) * SIZE < min(len(ours), len(theirs))


class Ledger:
    """The checksums of recent entries. Entries are numbered as in `ServiceMachine.applied`.

    Attributes:
        checksums: the checksums of the entries after `start`.
        last: the last entry whose checksum requires confirmation.
        confirmed: the entry up to which a majority has the same checksums.
        recorded: the entry up to which the log contains the majority's checksums.
    """

    def __init__(self) -> None:
        self._labels: dict[int, str] = {}
        self.restore(0, 0, b"")

    def restore(self, applied: int, recorded: int, checksums: bytes) -> None:
        """Continue from a snapshot."""
        self.checksums = bytearray(checksums)
        self.recorded = recorded
        self.start = self.confirmed = applied - len(checksums) // SIZE
        # All-zero checksums are `UNKNOWN`, and require no confirmation.
        self.last = applied if any(checksums) else self.start

    def tag(self, label: str, version: object) -> int:
        """Return the first four bytes of a checksum as an integer. The low byte is left 0 for the kind of outcome.

        `label` describes the value in error messages. Values are only compared if their `version` is the same.
        """
        tag = zlib.crc32(f"{label} {version}".encode()) >> 8
        self._labels[tag] = label
        return tag << 8

    def between(self, start: int, end: int) -> bytes:
        """Return the checksums of the entries after `start`, up to and including `end`."""
        held = self.checksums[max(0, start - self.start) * SIZE : max(0, end - self.start) * SIZE]
        # Entries whose checksums have already been discarded count as `UNKNOWN`.
        return UNKNOWN * (min(self.start, end) - start) + held

    def describe(self, number: int) -> str:
        """Return the name of the value whose checksum an entry has."""
        tag = int.from_bytes(self.between(number - 1, number)[:3])
        return f"{self._labels.get(tag, 'an outcome')} (entry {number})"

    def confirm(self, end: int) -> None:
        """Note that a majority agrees with this member up to an entry."""
        self.confirmed = max(self.confirmed, end)
        # Keep `MAX_RANGE` confirmed checksums, because other members may still ask about them.
        if (surplus := end - MAX_RANGE - self.start) > 0:
            del self.checksums[: surplus * SIZE]
            self.start += surplus

    @property
    def unrecorded_after(self) -> int:
        """The entry after which this member has checksums that the log lacks."""
        return max(self.start, self.recorded)

    def record(self, start: int, checksums: bytes, *, verifies: bool) -> None:
        """Apply the majority's checksums from the log. With `verifies`, raise `Diverged` if this member's differ.

        `verifies` is False for `rpcfw raft salvage --force`, which accepts the results of the replay.
        """
        end = start + len(checksums) // SIZE
        agreed = start + matching(self.between(start, end), checksums)
        if agreed < end and verifies:
            raise self.diverged(agreed + 1)
        self.recorded = max(self.recorded, end)
        self.confirm(end)

    def diverged(self, number: int) -> Diverged:
        """Return the error for an entry on which a majority contradicts this member."""
        return Diverged(
            f"this member has diverged: {self.describe(number)} differs from what a majority of the members "
            "computed, so a command is not deterministic, or its code has changed. Fix the cause and restart this "
            "member, which then copies the state from another. If there is none, run the previous code and stop it "
            "gracefully, or accept the new results with `rpcfw raft salvage --force`"
        )


class Votes:
    """Remembers the checksums that this member has acknowledged, until the log contains them.

    After a crash, the member votes with these instead of the checksums of its replay, which may run other code.

    Attributes:
        index: a Raft log index, not a ledger entry number, that the previous process had committed and synced. If the
            journal ends before this index, the journal has been truncated.
    """

    def __init__(self, ledger: Ledger, storage: Storage) -> None:
        self._ledger, self._storage = ledger, storage
        # `_earlier` has the previous process's votes for the entries after `_start`. `_end` is the last entry whose
        # vote has been written to the file.
        self._start = 0
        self._earlier = b""
        self._end = 0
        self.index = 0
        self._file: io.FileIO | None = None
        self._writing = asyncio.Lock()

    async def load(self) -> None:
        """Read the votes of the previous process. A power failure may have left the file incomplete."""
        with contextlib.suppress(FileNotFoundError, struct.error):
            content = await self._storage.read(_FILE)
            version, index, start, size, crc = _FILE_HEADER.unpack_from(content)
            # `keep` overwrites the file without truncating it, so the end of a longer write may follow.
            checksums = content[_FILE_HEADER.size :][:size]
            if version == 1 and zlib.crc32(checksums, zlib.crc32(b"%d %d" % (index, start))) == crc:
                self.index = index
                self._start = start
                self._earlier = checksums
                self._end = start + size // SIZE

    def between(self, start: int, end: int) -> bytes:
        """Return this member's votes for the entries after `start`, up to and including `end`."""
        votes = self._ledger.between(start, end)
        # Where the two ranges overlap, the previous process's votes replace the ledger's. Offsets are in `votes`.
        offset = (self._start - start) * SIZE
        first = max(0, offset)
        last = min(len(votes), offset + len(self._earlier))
        if first >= last:
            return votes
        return votes[:first] + self._earlier[first - offset : last - offset] + votes[last:]

    def contradiction(self) -> int:
        """Return the first unconfirmed entry whose replay differs from this member's earlier vote, or 0."""
        start, end = self._ledger.confirmed, self._ledger.last
        agreed = start + matching(self._ledger.between(start, end), self.between(start, end))
        return agreed + 1 if agreed < end else 0

    def conflict(self, start: int, checksums: bytes) -> bool:
        """Return whether the previous process voted against any of the checksums of the entries after `start`."""
        return conflict(start, checksums, self._start, self._earlier)

    async def keep(self, end: int, index: int) -> None:
        """Write the votes up to entry `end`, and a committed and synced log index that `load` restores as `index`."""
        start = self._ledger.unrecorded_after
        if end <= max(self._end, start):
            return
        votes = self.between(start, end)
        crc = zlib.crc32(votes, zlib.crc32(b"%d %d" % (index, start)))
        content = _FILE_HEADER.pack(1, index, start, len(votes), crc) + votes
        # Replies wait for this write. It is not synced, so doing it here is much faster than using the storage's
        # thread.
        if isinstance(self._storage, FileStorage):
            if self._file is None:
                path = self._storage._directory.path / _FILE
                path.touch(0o600)
                self._file = io.FileIO(path, "r+")
            self._file.seek(0)
            self._file.write(content)
        else:
            async with self._writing:
                if end > self._end:  # another call may have written later votes meanwhile
                    await self._storage.replace(_FILE, content)
        self._end = max(self._end, end)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
