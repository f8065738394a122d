"""The file operations that a journal needs, and their implementation on a real disk.

`rpcfw.testing.Disk` has the same interface, so journals can be tested against simulated power failures.
"""

import fcntl
import os
from pathlib import Path
from typing import Protocol


class File(Protocol):
    """An open file."""

    def read(self) -> bytes:
        """Return the whole content."""
        ...

    def append(self, data: bytes) -> object:
        """Append data to the file."""
        ...

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        ...

    def fsync(self) -> None:
        """Sync the file to disk."""
        ...

    def close(self) -> None:
        """Close the file."""
        ...


class Folder(Protocol):
    """A directory."""

    def open(self, name: str) -> File:
        """Open a file, creating it if necessary."""
        ...

    def fsync_dir(self) -> None:
        """Sync the directory entries to disk."""
        ...


class DiskFile:
    """A real file, locked exclusively while it is open."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a+b", buffering=0)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            self._file.close()
            raise RuntimeError(
                f"{path} is in use by another process; give each server its own folder"
            ) from error

    def read(self) -> bytes:
        self._file.seek(0)
        return self._file.read()

    def append(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._file.write(rest) :]

    def truncate(self, size: int) -> None:
        self._file.truncate(size)

    def fsync(self) -> None:
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()


class DiskFolder:
    """A real directory, created if it does not exist."""

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self._path = path

    def open(self, name: str) -> DiskFile:
        return DiskFile(self._path / name)

    def fsync_dir(self) -> None:
        folder = os.open(self._path, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
