"""A simulated disk with a page cache, where a crash can lose any unsynced data."""

# It uses no event loop, clock or real files. The crash model follows Pillai et al., "All File Systems Are Not Created
# Equal" (OSDI 2014), for a file system that journals directory changes in order and guarantees no other ordering.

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
    """A directory change that adds a name, removes a name, or does both in a rename."""

    removed: str | None
    added: str | None
    inode: Inode

    def apply(self, names: dict[str, Inode]) -> None:
        if self.removed is not None:
            names.pop(self.removed, None)
        if self.added is not None:
            names[self.added] = self.inode


class SharedFile(Protocol):
    """State shared by all database connections to one simulated file, such as SQLite's locks."""

    def power_lost(self) -> None:
        """Handle a simulated power loss. Called before the crashed host's Python objects are destroyed."""
        ...

    def close(self) -> None:
        """Close all connections at the end of the simulation."""
        ...


class Disk:
    """The simulated disk of one host. It has a single directory, and slashes in file names have no special meaning.

    As on a POSIX file system, written data is visible immediately but only durable after `SimFile.fsync`. Creating,
    renaming or removing a file is durable after `fsync_dir`. A crash may keep or lose changes that are not durable.

    Example:
        ```python
        disk = Disk(random.Random(0))
        with disk.open("log") as file:
            file.write(b"saved")
            file.fsync()
            disk.fsync_dir()
            file.write(b"may be lost")
        disk.crash()
        ```
    """

    def __init__(self, rng: random.Random, *, fsync_lies: float = 0.0, bit_rot: float = 0.0) -> None:
        """Create an empty disk.

        Args:
            rng: the random generator that decides which changes a crash loses.
            fsync_lies: the probability that a sync does nothing, as on a drive with a volatile write cache. You can
                change the attribute of the same name later.
            bit_rot: the probability, per sector, that a crash flips one bit. You can change the attribute of the same
                name later.
        """
        self.fsync_lies = fsync_lies
        self.bit_rot = bit_rot
        self.powered = True
        """While this is False, every operation raises `OSError`."""
        self.conditions = DiskConditions()
        """The disk's latencies, failure rates and capacity. You can replace them at any time."""
        self.hook: Hook | None = None
        """Called before each operation takes effect. Raise `OSError` from it to make the operation fail."""
        self.life = 0
        """The number of times the disk has crashed. Files opened before the last crash can no longer be used."""
        self.shared: dict[str, SharedFile] = {}
        """Per-file state shared by database connections, such as locks. Cleared on a crash."""
        self._shared_before_crashes: list[weakref.ref[SharedFile]] = []  # kept for `close`
        self._rng = rng
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._unsynced: list[_NameChange] = []

    def mounted(self, usable: Callable[[], bool]) -> Disk:
        """Return a proxy for this disk that can only be used while `usable()` returns True.

        At other times, its operations raise `OSError`.
        """
        return _Mounted(self, usable)

    def open(self, name: str, *, create: bool = True) -> SimFile:
        """Open a file for reading and writing at position 0. A missing file is created unless `create` is false."""
        self.check_power(name)
        if not name:
            raise ValueError("the file name must not be empty")
        inode = self._names.get(name)
        if inode is None:
            if not create:
                raise _missing(name)
            self.begin("create", name)
            inode = Inode()
            self._change(_NameChange(None, name, inode))
        return SimFile(self, name, inode)

    def exists(self, name: str) -> bool:
        """Return whether the file exists."""
        self.check_power(name)
        return name in self._names

    def listdir(self) -> list[str]:
        """Return the sorted names of all files."""
        self.check_power("the directory")
        self.begin("listdir")
        return sorted(self._names)

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. If a file with the new name exists, it is replaced."""
        inode = self._find(old)
        self.begin("rename", old)
        if old != new:
            self._change(_NameChange(old, new, inode))

    def remove(self, name: str) -> None:
        """Remove a file. Open handles to it remain usable."""
        inode = self._find(name)
        self.begin("remove", name)
        self._change(_NameChange(name, None, inode))

    def fsync_dir(self) -> None:
        """Make all file creations, renames and removals durable, like fsync on a directory."""
        self.check_power("the directory")
        self.begin("fsync_dir")
        if not self.lies():
            self._write_back(len(self._unsynced))

    def crash(self, *, torn: bool = True, holes: bool = True, bit_rot: float | None = None) -> list[str]:
        """Simulate a power loss: randomly discard unsynced changes and invalidate all open files.

        For the directory and for each file, a random number of the oldest unsynced changes survive. The disk is usable
        again immediately, unless you set `powered` to False.

        Args:
            torn: whether the last surviving write may be incomplete.
            holes: whether earlier writes may be missing, since pages can be written in any order.
            bit_rot: overrides the disk's `bit_rot` for this crash.

        Returns:
            A description of the losses, with one line per file.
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
        self._names = names
        self._durable_names = dict(names)
        self._unsynced = []
        self.life += 1
        for shared in self.shared.values():
            shared.power_lost()
        self._shared_before_crashes = [ref for ref in self._shared_before_crashes if ref() is not None]
        self._shared_before_crashes.extend(map(weakref.ref, self.shared.values()))
        self.shared.clear()
        return lost

    def close(self) -> None:
        """Close the database connections to this disk's files when the simulation ends.

        C extensions may hold references to these files that the garbage collector cannot see.
        """
        for shared in [*self.shared.values(), *(ref() for ref in self._shared_before_crashes)]:
            if shared is not None:
                shared.close()
        self.shared.clear()
        self._shared_before_crashes.clear()

    def has_power(self) -> bool:
        """Return whether the disk can be used."""
        return self.powered

    def check_power(self, name: str) -> None:
        """Raise `OSError` (EIO) if the disk has no power."""
        if not self.powered:
            raise OSError(
                errno.EIO, "cannot access the disk because its host has crashed and is still down", name
            )

    def lies(self) -> bool:
        """Return whether to silently ignore an fsync call. The result is True with probability `fsync_lies`."""
        return self.fsync_lies > 0 and self._rng.random() < self.fsync_lies

    def begin(self, call: DiskCall, name: str = "", size: int = 0) -> None:
        """Start a disk operation: call `hook`, then raise a simulated I/O error with the configured probability."""
        if self.hook is not None:
            self.hook(DiskOperation(call, name, size))
        if self.conditions.failure and self._rng.random() < self.conditions.failure:
            raise OSError(errno.EIO, f"{os.strerror(errno.EIO)} (simulated {call} failure)", name)

    def room(self, growth: int) -> int:
        """Return how many of the requested bytes fit in the disk's free space."""
        capacity = self.conditions.capacity_bytes
        if capacity is None or growth <= 0:
            return growth
        return min(growth, max(0, capacity - sum(len(inode.cached) for inode in self._names.values())))

    def draw_s(self, step: Literal["read", "write", "sync"]) -> float:
        """Return a random latency for an operation, in seconds. Used by `SimStorage`."""
        return self.conditions.draw(step, self._rng)

    def give_up(self, inode: Inode) -> None:
        """Simulate a failed fsync, after which some of the file's pending writes never reach the disk."""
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
    """A proxy for a simulated disk. Using it raises `OSError` after the host has crashed or stopped."""

    # A slot keeps `_usable` out of `__dict__`, which is shared with the disk and its other proxies.
    __slots__ = ("_usable",)

    def __init__(self, disk: Disk, usable: Callable[[], bool]) -> None:
        self.__dict__ = disk.__dict__  # all other attributes are shared
        self._usable = usable

    def has_power(self) -> bool:
        """Return whether the disk has power and the host has not crashed since it was mounted."""
        return self.powered and self._usable()

    def check_power(self, name: str) -> None:
        """Raise `OSError` (EIO) if there is no power or the host has crashed since the disk was mounted."""
        if not self.has_power():
            # This call raises if the disk has no power. Otherwise, only this proxy is out of date.
            super().check_power(name)
            raise OSError(
                errno.EIO,
                "this disk object is no longer valid because its host has crashed or stopped; get a new one from "
                "host.disk",
                name,
            )


class SimFile:
    """An open file on a simulated `Disk`, with its own position. Its methods take no simulated time."""

    def __init__(self, disk: Disk, name: str, inode: Inode) -> None:
        self.name = name
        self.closed = False
        self._disk = disk
        self._life = disk.life
        self._inode = inode
        self._position = 0

    def write(self, data: bytes | bytearray | memoryview) -> int:
        """Write at the current position, advance it, and return the number of bytes written."""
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
        inode = self._checked_inode()
        copy = bytes(data)
        if copy:
            self._disk.begin("write", self.name, len(copy))
            growth = _non_negative(offset, "offset") + len(copy) - len(inode.cached)
            # The part that fits is written before ENOSPC is raised.
            excess_bytes = growth - self._disk.room(growth)
            if excess_bytes < len(copy):
                inode.change(Write(offset, copy[: len(copy) - excess_bytes]))
            if excess_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.name)
        return len(copy)

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes and advance the position. A negative size reads to the end of the file."""
        length = len(self._checked_inode().cached)
        data = self.pread(max(0, length - self._position) if size < 0 else size, self._position)
        self._position += len(data)
        return data

    def pread(self, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at `offset`, without changing the position."""
        cached = self._checked_inode().cached
        self._disk.begin("read", self.name)
        return bytes(cached[_non_negative(offset, "offset") : offset + _non_negative(size, "size")])

    def seek(self, offset: int) -> None:
        """Set the position, relative to the start of the file."""
        self._checked_inode()
        self._position = _non_negative(offset, "offset")

    def tell(self) -> int:
        """Return the current position."""
        self._checked_inode()
        return self._position

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return len(self._checked_inode().cached)

    def truncate(self, size: int | None = None) -> None:
        """Resize the file to `size` bytes, or to the current position by default. The position does not change."""
        inode = self._checked_inode()
        self._disk.begin("truncate", self.name)
        inode.change(Truncate(self._position if size is None else _non_negative(size, "size")))

    def fsync(self) -> None:
        """Flush the file's contents to the disk. Call `Disk.fsync_dir` to also flush its directory entry."""
        inode = self._checked_inode()
        try:
            self._disk.begin("fsync", self.name)
        except OSError:
            self._disk.give_up(inode)
            raise
        if not self._disk.lies():
            inode.write_back(len(inode.unsynced))

    def close(self) -> None:
        """Close the file without syncing it."""
        self.closed = True

    def __enter__(self) -> SimFile:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _checked_inode(self) -> Inode:
        if self.closed:
            raise ValueError(f"the file {self.name!r} is closed; open it again")
        self._disk.check_power(self.name)
        if self._life != self._disk.life:
            raise OSError(
                errno.EIO,
                "the simulated disk lost power after this file was opened; reopen the file",
                self.name,
            )
        return self._inode


def _missing(name: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)


def _non_negative(number: int, what: str) -> int:
    if number < 0:
        raise ValueError(f"{what} must not be negative, got {number}")
    return number
