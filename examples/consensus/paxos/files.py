"""The few operations on files that a journal needs, and the machine's own disk by them.

`rpcfw.testing.Disk` has the same ones, so that a journal is tested on a disk that loses power.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Protocol


class File(Protocol):
    """An open file."""

    def read(self) -> bytes:
        """All of it."""
        ...

    def append(self, data: bytes) -> object:
        """Write at the end."""
        ...

    def truncate(self, size: int) -> None:
        """Cut it."""
        ...

    def fsync(self) -> None:
        """Bring it to the disk."""
        ...

    def close(self) -> None:
        """Close it."""
        ...


class Folder(Protocol):
    """A place for files."""

    def open(self, name: str) -> File:
        """Open a file; a missing one is created."""
        ...

    def fsync_dir(self) -> None:
        """Bring the names of new files to the disk."""
        ...


class DiskFile:
    """A file of the machine. It belongs to this process until it ends."""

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
    """A folder of the machine; a missing one is created."""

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
