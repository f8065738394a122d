"""An SQLite VFS that stores files on a simulated disk, where a crash can lose unsynced data.

Files and directories are synced as in SQLite's own Unix VFS (os_unix.c).
"""

import atexit
import contextlib
import errno
import itertools
import os
import random
import tempfile
import time
import weakref
from collections.abc import Buffer

try:
    import apsw
except ImportError:
    raise ImportError(
        "SQLite on a simulated disk requires the apsw package; install it with: pip install 'rpcfw[sqlite]'"
    ) from None

from rpcfw.crash_points import crash_point
from rpcfw.testing._disk.disk import Disk

__all__ = ["DiskVFS", "apsw"]

_JOURNAL_FLAGS = apsw.SQLITE_OPEN_MAIN_JOURNAL | apsw.SQLITE_OPEN_SUPER_JOURNAL | apsw.SQLITE_OPEN_WAL
"""The open flags of the files whose first sync must also sync the directory."""
# The empty name selects the default VFS, on platforms such as Windows that have no "unix-excl".
_LOCKING_VFS = "unix-excl" if "unix-excl" in apsw.vfs_names() else ""
"""The real VFS that provides file locks. "unix-excl" keeps the write-ahead log's index in memory."""
_UNIX_EPOCH_MS = 210_866_760_000_000
"""The Unix epoch in milliseconds since the start of the Julian period, as SQLite expects."""
_numbers = itertools.count(1)
_crashed_connections: list[apsw.Connection] = []
"""SQLite connections of crashed hosts, which are released when the next `DiskVFS` is created."""
atexit.register(_crashed_connections.clear)


class DiskVFS(apsw.VFS):
    """An SQLite virtual file system (VFS) on a simulated disk, for use with apsw. Create a new one after each crash.

    Before each change to a file, the VFS calls `crash_point` with one of these names: `sqlite write NAME`, `sqlite
    truncate NAME`, `sqlite sync NAME` or `sqlite delete NAME`.

    Attributes:
        name: the name to pass to `apsw.Connection`. It stays registered while this object or a connection to it exists.

    Example:
        ```python
        vfs = DiskVFS(host.disk)
        connection = apsw.Connection("orders.db", vfs=vfs.name)
        ```
    """

    def __init__(self, disk: Disk) -> None:
        _crashed_connections.clear()
        self.name = f"rpcfw-{next(_numbers)}"
        self._disk = disk
        self._life = disk.life
        super().__init__(self.name)

    def has_power(self) -> bool:
        """Return whether the disk has had uninterrupted power since this VFS was created."""
        return self._life == self._disk.life and self._disk.has_power()

    # ------------------------------------------------------------------------- the SQLite VFS interface

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> _File:  # type: ignore[override]
        """Open a file, or a temporary file if there is no name."""
        # apsw passes `[requested flags, granted flags]`, and expects the second item to be filled in.
        flags[1] = flags[0]
        if name is None:
            # A temporary file gets a private disk, which never fails or crashes, so the seed has no effect.
            return _File(self, Disk(random.Random(0)), "temporary", flags[0])
        kind = _Database if flags[0] & apsw.SQLITE_OPEN_MAIN_DB else _File
        try:
            return kind(self, self._disk, name if isinstance(name, str) else name.filename(), flags[0])
        except OSError as error:
            raise _sqlite_error(apsw.SQLITE_CANTOPEN, error) from error

    def xDelete(self, filename: str, syncdir: bool) -> None:
        """Remove a file. If the file is a rollback journal, removing it commits the transaction."""
        crash_point(f"sqlite delete {filename}")
        if self.has_power():
            try:
                self._disk.remove(filename)
                if syncdir:
                    self._disk.fsync_dir()
            except OSError as error:
                missing = isinstance(error, FileNotFoundError)
                raise _sqlite_error(
                    apsw.SQLITE_IOERR_DELETE_NOENT if missing else apsw.SQLITE_IOERR_DELETE, error
                ) from error

    def xAccess(self, pathname: str, flags: int) -> bool:
        """Return whether the file exists."""
        return self.has_power() and self._disk.exists(pathname)

    def xFullPathname(self, name: str) -> str:
        """Return the name unchanged, since the disk has only one directory."""
        return name

    def xSleep(self, microseconds: int) -> int:
        """Return without sleeping. A simulation is single-threaded, so waiting for a database lock cannot succeed."""
        return microseconds

    def xCurrentTimeInt64(self) -> int:
        """Return the system time in milliseconds since the Julian epoch. This clock is not simulated."""
        return _UNIX_EPOCH_MS + int(time.time() * 1_000)

    def xGetLastError(self) -> tuple[int, str | None]:
        """Return `(0, None)`. This VFS reports error details through exceptions instead."""
        return 0, None


class _File:
    """An open file on a simulated disk that implements apsw's VFS file interface."""

    # SQLite also writes when a connection is closed, which the garbage collector may do long after a crash. Such writes
    # are silently ignored; only new transactions are rejected.

    def __init__(self, vfs: DiskVFS, disk: Disk, name: str, flags: int) -> None:
        if not vfs.has_power():
            raise _no_power(name)
        create = bool(flags & apsw.SQLITE_OPEN_CREATE)
        self._vfs = vfs
        self._disk = disk
        self._name = name
        self._write_crash_point = f"sqlite write {name}"
        self._is_wal = bool(flags & apsw.SQLITE_OPEN_WAL)
        self._needs_directory_sync = create and bool(flags & _JOURNAL_FLAGS)
        self._file = disk.open(name, create=create)

    def xClose(self) -> None:
        self._file.close()

    def xRead(self, amount: int, offset: int) -> bytes:
        try:
            return self._file.pread(amount, offset)
        except OSError as error:
            # Like the writes of a crashed host's connection, its reads do not fail. The file appears empty.
            if not self._vfs.has_power():
                return b""
            raise _sqlite_error(apsw.SQLITE_IOERR_READ, error) from error

    def xWrite(self, data: Buffer, offset: int) -> None:
        crash_point(self._write_crash_point)
        try:
            self._file.pwrite(bytes(data), offset)
        except OSError as error:
            # After a crash, ignore the writes of a closing connection. A write to the WAL is a transaction, and must
            # fail.
            if not self._is_wal and not self._vfs.has_power():
                return
            raise _sqlite_error(apsw.SQLITE_IOERR_WRITE, error) from error

    def xTruncate(self, newsize: int) -> None:
        crash_point(f"sqlite truncate {self._name}")
        if self._vfs.has_power():
            try:
                self._file.truncate(newsize)
            except OSError as error:
                raise _sqlite_error(apsw.SQLITE_IOERR_TRUNCATE, error) from error

    def xSync(self, flags: int) -> None:
        crash_point(f"sqlite sync {self._name}")
        if self._vfs.has_power():
            try:
                self._file.fsync()
                if self._needs_directory_sync:
                    self._disk.fsync_dir()
                    self._needs_directory_sync = False
            except OSError as error:
                raise _sqlite_error(apsw.SQLITE_IOERR_FSYNC, error) from error

    def xFileSize(self) -> int:
        return self._file.size if self._vfs.has_power() else 0

    def xSectorSize(self) -> int:
        # SQLite's default sector size. It does not affect where the disk tears writes (`inode.SECTOR_BYTES`).
        return 4_096

    def xDeviceCharacteristics(self) -> int:
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE  # a torn write does not change adjacent bytes

    def xFileControl(self, op: int, ptr: int) -> bool:
        """Return False, which reports to SQLite that this file does not support the control operation."""
        return False

    def xLock(self, level: int) -> None:
        """Do nothing. Only the main database file requires locking."""

    def xUnlock(self, level: int) -> None:
        """Do nothing. Only the main database file requires locking."""

    def xCheckReservedLock(self) -> bool:
        return False


class _Database(_File, apsw.VFSFile):
    """A database file on a simulated disk, with support for locking and write-ahead logging."""

    # The locks and the shared memory are backed by an empty real file, which is replaced after each crash.

    def __init__(self, vfs: DiskVFS, disk: Disk, name: str, flags: int) -> None:
        _File.__init__(self, vfs, disk, name, flags)
        lock_file = disk.shared.get(name)
        # Use a new lock file unless a usable connection has the old one. `Host.stop` does not clear `disk.shared`, so
        # connections from before a stop may still hold locks on it.
        if not isinstance(lock_file, _LockFile) or not any(file._vfs.has_power() for file in lock_file.files):
            disk.shared[name] = lock_file = _LockFile()
        lock_file.files.add(self)
        self._lock_file = lock_file
        apsw.VFSFile.__init__(self, _LOCKING_VFS, lock_file.path, [flags, 0])
        # On the first `xLock`, "unix-excl" locks the real file against other processes, and `xUnlock` keeps that lock.
        # After these two calls, the connection holds no SQLite lock, and later locks (as for BEGIN IMMEDIATE) are only
        # tracked in this process's memory.
        apsw.VFSFile.xLock(self, apsw.SQLITE_LOCK_SHARED)
        apsw.VFSFile.xUnlock(self, apsw.SQLITE_LOCK_NONE)

    def xClose(self) -> None:
        _File.xClose(self)
        apsw.VFSFile.xClose(self)

    def xLock(self, level: int) -> None:
        if level == apsw.SQLITE_LOCK_SHARED and not self._vfs.has_power():  # this begins a transaction
            error = _no_power(self._name)
            raise _sqlite_error(apsw.SQLITE_IOERR_LOCK, error) from error
        for file in self._lock_file.files:
            if not file._vfs.has_power():
                apsw.VFSFile.xUnlock(file, apsw.SQLITE_LOCK_NONE)  # release the locks of a crashed host
        apsw.VFSFile.xLock(self, level)

    def xUnlock(self, level: int) -> None:
        apsw.VFSFile.xUnlock(self, level)

    def xCheckReservedLock(self) -> bool:
        return apsw.VFSFile.xCheckReservedLock(self)


class _LockFile:
    """Provides file locking for a simulated SQLite database, using an empty file on the real disk."""

    # This object also tracks the connections to the database.

    def __init__(self) -> None:
        file, self.path = tempfile.mkstemp(prefix="rpcfw-sqlite-")
        os.close(file)
        self.files: weakref.WeakSet[_Database] = weakref.WeakSet()
        weakref.finalize(self, os.unlink, self.path)

    def power_lost(self) -> None:
        """Handle a simulated host crash by setting the database's connections aside, to be closed later."""
        # `Host.crash` releases the host's objects at the recursion limit (see `discarding`). A connection that closed
        # there would call this Python VFS and print a RecursionError, so keep it until the next `DiskVFS` is created.
        _crashed_connections.extend(self._connections())

    def close(self) -> None:
        """Close all SQLite connections to the database, so that the simulation can be garbage collected."""
        for connection in self._connections():
            with contextlib.suppress(apsw.Error):  # SQLite notices that the disk has no power
                # The argument is `force`, which closes the connection even if statements are unfinished.
                connection.close(True)

    def _connections(self) -> list[apsw.Connection]:
        names = {file._vfs.name for file in self.files}
        return [connection for connection in apsw.connections() if connection.open_vfs in names]


def _no_power(name: str) -> OSError:
    return OSError(
        errno.EIO, "the simulated disk lost power after this database was opened; reopen the database", name
    )


def _sqlite_error(code: int, error: OSError) -> Exception:
    """Convert a disk `OSError` to the corresponding SQLite exception."""
    converted = apsw.exception_for(apsw.SQLITE_FULL if error.errno == errno.ENOSPC else code)
    converted.args = (f"{error.strerror}: {error.filename}",)
    return converted
