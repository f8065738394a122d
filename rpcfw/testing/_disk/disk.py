"""Disk: a simulated disk with a page cache, where a crash may lose all that was not synced.

It has no loop and no clock, and uses no real files. What may be lost follows Pillai et al., "All File Systems
Are Not Created Equal" (OSDI 2014), for a file system that journals its directory in order and orders nothing else.
"""

from __future__ import annotations

import errno
import os
import random
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Literal, NamedTuple, Protocol

from rpcfw.testing._disk.conditions import DiskCall, DiskConditions, DiskOperation, Hook
from rpcfw.testing._disk.inode import WRITEBACK_CHANGES, Inode, Truncate, Write


class _NameChange(NamedTuple):
    """A change of the directory: a name is removed or added, or both at once in a rename."""

    removed: str | None
    added: str | None
    inode: Inode

    def apply(self, names: dict[str, Inode]) -> None:
        if self.removed is not None:
            names.pop(self.removed, None)
        if self.added is not None:
            names[self.added] = self.inode


class SharedFile(Protocol):
    """What all connections to an open file share."""

    def power_lost(self) -> None:
        """The disk has lost its power, and the objects of the host are about to be discarded."""
        ...

    def close(self) -> None:
        """Close all connections at the end of the simulation."""
        ...


class Disk:
    """One host's disk, with a single directory. Names are any text; a slash has no meaning.

    As in a POSIX file system, readers see written data at once, but it is only on the disk after `SimFile.fsync`. New,
    renamed and removed names are on the disk after `fsync_dir`. Until then, a crash may lose or keep both.
    """

    def __init__(self, rng: random.Random, *, fsync_lies: float = 0.0, bit_rot: float = 0.0) -> None:
        """Use `rng` to decide what a crash loses.

        `fsync_lies` is the probability that a sync does nothing, as with drives that acknowledge from a cache without a
        battery. `bit_rot` is the probability for each sector that one of its bits is wrong after a crash. Both may be
        changed later.
        """
        self.fsync_lies = fsync_lies
        self.bit_rot = bit_rot
        self.powered = True
        """While False every operation raises OSError."""
        self.conditions = DiskConditions()
        """Its latencies, failures and capacity. May be replaced at any time."""
        self.hook: Hook | None = None
        """Called before each operation takes effect. It may raise OSError to let the operation fail."""
        self.life = 0
        """Number of crashes. A file that was opened before the last one cannot be used any more."""
        self.shared: dict[str, SharedFile] = {}
        """What connections to a file share beside its content, such as locks. A crash ends it."""
        self._past: list[
            weakref.ref[SharedFile]
        ] = []  # the same from before earlier crashes, as long as it is referenced
        self._rng = rng
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._unsynced: list[_NameChange] = []

    def mounted(self, usable: Callable[[], bool]) -> Disk:
        """The same disk, for code that may use it only as long as `usable` returns True."""
        return _Mounted(self, usable)

    def open(self, name: str, *, create: bool = True) -> SimFile:
        """Open a file for reading and writing, at its start. By default a missing one is created."""
        self.check_power(name)
        if not name:
            raise ValueError("a file's name is empty")
        inode = self._names.get(name)
        if inode is None:
            if not create:
                raise _missing(name)
            self.begin("create", name)
            inode = Inode()
            self._change(_NameChange(None, name, inode))
        return SimFile(self, name, inode)

    def exists(self, name: str) -> bool:
        """Whether there is such a file."""
        self.check_power(name)
        return name in self._names

    def listdir(self) -> list[str]:
        """Every file's name, sorted."""
        self.check_power("the directory")
        self.begin("listdir")
        return sorted(self._names)

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. An existing file of the new name is replaced."""
        inode = self._find(old)
        self.begin("rename", old)
        if old != new:
            self._change(_NameChange(old, new, inode))

    def remove(self, name: str) -> None:
        """Remove a file. Code that has it open can still use it."""
        inode = self._find(name)
        self.begin("remove", name)
        self._change(_NameChange(name, None, inode))

    def fsync_dir(self) -> None:
        """Write all changes of names to the disk (fsync of the directory)."""
        self.check_power("the directory")
        self.begin("fsync_dir")
        if not self.lies():
            self._write_back(len(self._unsynced))

    def crash(self, *, torn: bool = True, holes: bool = True, bit_rot: float | None = None) -> list[str]:
        """Lose power: decide at random which unsynced changes are kept, and invalidate all open files.

        The directory keeps the first ones of its unsynced changes, and so does each file. With `torn`, the last write
        that is kept may be incomplete; with `holes`, earlier ones may be missing, since pages are written in any order.
        `bit_rot` replaces the disk's own value this time. Returns what was lost, a line for each file. The disk can be
        used again at once, unless `powered` is set to False.
        """
        lost: list[str] = []
        kept = self._rng.randint(0, len(self._unsynced))
        if kept < len(self._unsynced):
            lost.append(
                f"directory: lost {len(self._unsynced) - kept} of {len(self._unsynced)} unsynced changes"
            )
        self._write_back(kept)
        names: dict[str, Inode] = {}
        for name, inode in sorted(self._durable_names.items(), key=lambda item: item[0]):
            losses = inode.settle(self._rng, torn, holes)
            losses += inode.rot(self._rng, self.bit_rot if bit_rot is None else bit_rot)
            if losses:
                lost.append(f"{name}: {', '.join(losses)}")
            names[name] = Inode(inode.durable)
        self._names, self._durable_names, self._unsynced = names, dict(names), []
        self.life += 1
        for shared in self.shared.values():
            shared.power_lost()
        self._past = [
            *filter(lambda past: past() is not None, self._past),
            *map(weakref.ref, self.shared.values()),
        ]
        self.shared.clear()
        return lost

    def close(self) -> None:
        """Close all files at the end of the simulation, since extensions in C may hold them in ways that the garbage
        collector cannot see.
        """
        for shared in [*self.shared.values(), *(past() for past in self._past)]:
            if shared is not None:
                shared.close()
        self.shared.clear()
        self._past.clear()

    def has_power(self) -> bool:
        """Whether it can be used."""
        return self.powered

    def check_power(self, name: str) -> None:
        """Raise OSError (EIO) if there is no power."""
        if not self.powered:
            raise OSError(errno.EIO, "the host of this disk has crashed and is not up again", name)

    def lies(self) -> bool:
        """Whether the present sync is to do nothing."""
        return self.fsync_lies > 0 and self._rng.random() < self.fsync_lies

    def begin(self, call: DiskCall, name: str = "", size: int = 0) -> None:
        """Call the hook for an operation, and let it fail with the probability in the conditions."""
        if self.hook is not None:
            self.hook(DiskOperation(call, name, size))
        if self.conditions.failure and self._rng.random() < self.conditions.failure:
            raise OSError(
                errno.EIO, f"{os.strerror(errno.EIO)}, as the simulated disk has it for {call}", name
            )

    def room(self, growth: int) -> int:
        """Number of further bytes that fit, up to `growth`."""
        capacity = self.conditions.capacity_bytes
        if capacity is None or growth <= 0:
            return growth
        return min(growth, max(0, capacity - sum(len(inode.cached) for inode in self._names.values())))

    def draw_s(self, step: Literal["read", "write", "sync"]) -> float:
        """The time that an operation takes, for `SimStorage`."""
        return self.conditions.draw(step, self._rng)

    def give_up(self, inode: Inode) -> None:
        """A sync has failed: see `Inode.give_up`."""
        inode.give_up(self._rng)

    def _find(self, name: str) -> Inode:
        self.check_power(name)
        try:
            return self._names[name]
        except KeyError:
            raise _missing(name) from None

    def _change(self, entry: _NameChange) -> None:
        entry.apply(self._names)
        self._unsynced.append(entry)
        if len(self._unsynced) > WRITEBACK_CHANGES:
            self._write_back(WRITEBACK_CHANGES // 2)

    def _write_back(self, changes: int) -> None:
        for entry in self._unsynced[:changes]:
            entry.apply(self._durable_names)
        del self._unsynced[:changes]


class _Mounted(Disk):
    """A disk as seen by its host between two crashes."""

    __slots__ = ("_usable",)

    def __init__(self, disk: Disk, usable: Callable[[], bool]) -> None:
        self.__dict__ = disk.__dict__  # all other attributes are shared
        self._usable = usable

    def has_power(self) -> bool:
        """Whether it can be used, and the host has not crashed since."""
        return self.powered and self._usable()

    def check_power(self, name: str) -> None:
        """Raise OSError (EIO) also if the host has crashed since."""
        if not self.has_power():
            super().check_power(name)
            raise OSError(errno.EIO, "the host of this disk has crashed or stopped since it was given", name)


class SimFile:
    """An open file of a `Disk`, with its own position. Its methods take no time."""

    def __init__(self, disk: Disk, name: str, inode: Inode) -> None:
        self.name = name
        self.closed = False
        self._disk = disk
        self._life = disk.life
        self._inode = inode
        self._position = 0

    def write(self, data: bytes | bytearray | memoryview) -> int:
        """Write at the position, and advance it. Returns the number of bytes."""
        written = self.pwrite(data, self._position)
        self._position += written
        return written

    def append(self, data: bytes | bytearray | memoryview) -> int:
        """Write at the end of the file, and move the position there. Returns the offset of the data."""
        offset = self.size
        self._position = offset + self.pwrite(data, offset)
        return offset

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write at `offset`, without changing the position. A gap after the end of the file reads as zeros."""
        inode = self._usable()
        copy = bytes(data)
        if copy:
            self._disk.begin("write", self.name, len(copy))
            growth = _checked(offset, "offset") + len(copy) - len(inode.cached)
            missing = growth - self._disk.room(growth)
            if missing < len(copy):
                inode.change(Write(offset, copy[: len(copy) - missing]))
            if missing:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.name)
        return len(copy)

    def read(self, size: int = -1) -> bytes:
        """Read `size` bytes from the position, or all if it is negative, and advance it."""
        length = len(self._usable().cached)
        data = self.pread(max(0, length - self._position) if size < 0 else size, self._position)
        self._position += len(data)
        return data

    def pread(self, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at `offset`, without changing the position."""
        cached = self._usable().cached
        self._disk.begin("read", self.name)
        return bytes(cached[_checked(offset, "offset") : offset + _checked(size, "size")])

    def seek(self, offset: int) -> None:
        """Move the position, counted from the file's start."""
        self._usable()
        self._position = _checked(offset, "offset")

    def tell(self) -> int:
        """The position."""
        self._usable()
        return self._position

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return len(self._usable().cached)

    def truncate(self, size: int | None = None) -> None:
        """Cut or extend the file to `size` bytes, by default to the position, which does not change."""
        inode = self._usable()
        self._disk.begin("truncate", self.name)
        inode.change(Truncate(self._position if size is None else _checked(size, "size")))

    def fsync(self) -> None:
        """Write all changes of this file to the disk. For its name call `fsync_dir`."""
        inode = self._usable()
        try:
            self._disk.begin("fsync", self.name)
        except OSError:
            self._disk.give_up(inode)
            raise
        if not self._disk.lies():
            inode.write_back(len(inode.unsynced))

    def close(self) -> None:
        """Close the file, without a sync."""
        self.closed = True

    def __enter__(self) -> SimFile:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _usable(self) -> Inode:
        if self.closed:
            raise ValueError(f"the file {self.name!r} is closed; open it again")
        self._disk.check_power(self.name)
        if self._life != self._disk.life:
            raise OSError(
                errno.EIO, "the disk lost power since this file was opened; open it again", self.name
            )
        return self._inode


def _missing(name: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)


def _checked(number: int, what: str) -> int:
    if number < 0:
        raise ValueError(f"{what}={number} is negative")
    return number
