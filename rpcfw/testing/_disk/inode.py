"""The contents of a simulated file: the cached data, the durable data, and the unsynced changes.

The `disk` module handles file names and open files.
"""

import random
from typing import NamedTuple

SECTOR_BYTES = 512
"""The disk's sector size. Half of all partial writes end at a sector boundary, and the rest at a random offset."""
WRITEBACK_CHANGES = 4_096
"""The number of unsynced changes above which the oldest are flushed automatically, like kernel writeback."""


class Write(NamedTuple):
    """A write of bytes at an offset."""

    offset: int
    data: bytes

    def apply(self, content: bytearray) -> None:
        """Apply the write, filling any gap before it with zeros."""
        offset = self.offset
        data = self.data
        size = len(content)
        if offset > size:
            content.extend(bytes(offset - size))
        if offset >= size:
            content += data  # a slice would copy it twice
        else:
            content[offset : offset + len(data)] = data


class Truncate(NamedTuple):
    """A change of the file size."""

    size: int

    def apply(self, content: bytearray) -> None:
        """Apply the new size, filling any added space with zeros."""
        content.extend(bytes(max(0, self.size - len(content))))
        del content[self.size :]


type Change = Write | Truncate


class Inode:
    """The contents of a simulated file.

    `cached` is the data that reads return, `durable` is the data stored on the disk, and `unsynced` lists the writes
    and truncations that have not been flushed yet.
    """

    __slots__ = ("cached", "durable", "unsynced")

    def __init__(self, content: bytes | bytearray = b"") -> None:
        self.cached = bytearray(content)
        self.durable = bytearray(content)
        self.unsynced: list[Change] = []

    def change(self, change: Change) -> None:
        """Apply a write or truncation to the file's page cache, without making it durable."""
        change.apply(self.cached)
        self.unsynced.append(change)
        if len(self.unsynced) > WRITEBACK_CHANGES:
            self.write_back(WRITEBACK_CHANGES // 2)

    def write_back(self, changes: int) -> None:
        """Flush up to `changes` of the oldest unsynced changes to the disk."""
        for change in self.unsynced[:changes]:
            change.apply(self.durable)
        del self.unsynced[:changes]

    def give_up(self, rng: random.Random) -> None:
        """Simulate a failed fsync by flushing only some of the file's pending changes to the disk.

        The other changes remain readable but are never flushed, and later syncs report no error. This matches Linux
        (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
        """
        self.write_back(rng.randint(0, len(self.unsynced)))
        self.unsynced.clear()

    def settle(self, rng: random.Random, torn: bool, holes: bool) -> list[str]:
        """Decide which unsynced changes survive a power loss, and return descriptions of the losses."""
        content, unsynced = self.durable, self.unsynced
        losses: list[str] = []
        kept = unsynced[: rng.randint(0, len(unsynced))]
        if len(kept) < len(unsynced):
            losses.append(f"lost the last {len(unsynced) - len(kept)} of {len(unsynced)} unsynced changes")
        with_holes = holes and rng.random() < 0.5
        for change in kept[:-1]:
            if with_holes and isinstance(change, Write) and rng.random() < 0.5:
                losses.append(f"lost {len(change.data)} bytes at {change.offset}")
            else:
                change.apply(content)
        if kept:
            change = kept[-1]  # only the last surviving change can be torn
            if torn and isinstance(change, Write) and len(change.data) > 1 and rng.random() < 0.5:
                cut = _cut(change, rng)
                losses.append(f"tore {len(change.data)} bytes at {change.offset}, {cut} are left")
                change = Write(change.offset, change.data[:cut])
            change.apply(content)
        unsynced.clear()
        return losses

    def rot(self, rng: random.Random, chance: float) -> list[str]:
        """Flip one bit in each stored sector with the given probability, and return descriptions of the corruption."""
        content = self.durable
        flipped: list[str] = []
        if chance > 0:
            for start in range(0, len(content), SECTOR_BYTES):
                if rng.random() < chance:
                    at = rng.randrange(start, min(start + SECTOR_BYTES, len(content)))
                    content[at] ^= 1 << rng.randrange(8)
                    flipped.append(f"a bit of byte {at} is wrong")
        return flipped


def _cut(write: Write, rng: random.Random) -> int:
    """Choose how many bytes of an interrupted write reach the disk.

    The result is at least 1 and less than the size of the write.
    """
    end = write.offset + len(write.data)
    # The numbers of the sectors that begin inside the write, after its first byte.
    sectors = range(write.offset // SECTOR_BYTES + 1, (end - 1) // SECTOR_BYTES + 1)
    if sectors and rng.random() < 0.5:
        return rng.choice(sectors) * SECTOR_BYTES - write.offset
    return rng.randrange(1, len(write.data))
