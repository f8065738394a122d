"""Implements storage operations as sequences of system calls, ordered so that a crash at any point is safe.

Each operation is a generator that yields before each system call. `FileStorage` runs the generator in a thread. A
simulated storage advances time at each step and may simulate a crash there. For the order of the calls, see Pillai et
al., "All File Systems Are Not Created Equal" (OSDI 2014).
"""

import contextlib
import re
from collections.abc import Coroutine, Generator
from typing import Any, Literal, Protocol

from rpcfw.crash_points import crash_point

type Step = Literal["read", "write", "sync"]
type Steps[T] = Generator[Step, None, T]

_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,199}")


class Files(Protocol):
    """The low-level file operations for one directory. Every method can raise `OSError`."""

    def names(self) -> list[str]:
        """Return the names of all files."""
        ...

    def read(self, name: str) -> bytes:
        """Return the contents of a file."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Create a file, or overwrite it."""
        ...

    def append(self, name: str, data: bytes) -> None:
        """Append data to a file, creating the file if it does not exist."""
        ...

    def sync(self, name: str) -> None:
        """Flush a file's data to disk with fdatasync."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file, and replace any file with the new name."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file."""
        ...

    def sync_names(self) -> None:
        """Flush the directory entries to disk with fsync."""
        ...


class Performer(Protocol):
    """A callable that executes the system calls of file operations, one operation at a time."""

    def __call__[T](self, steps: Steps[T], /) -> Coroutine[Any, Any, T]:
        """Run a storage operation after all earlier operations have finished."""
        ...


class SteppedStorage:
    """A `Storage` that performs each operation as a sequence of system calls."""

    def __init__(self, files: Files, perform: Performer) -> None:
        self._files = files
        self._perform = perform
        self._durable_names: set[str] = set()

    async def list_files(self) -> list[str]:
        """Return the names of all files, sorted."""
        return await self._perform(self._list())

    async def read(self, name: str) -> bytes:
        """Return the contents of a file, including data that has not been synced."""
        return await self._perform(self._read(_checked(name)))

    async def append(self, name: str, data: bytes, *, sync: bool = False) -> None:
        """Append data to a file, creating the file if necessary. See `Storage.append` for the guarantees."""
        await self._perform(self._append(_checked(name), data, sync))

    async def sync(self, name: str) -> None:
        """Flush appended data to disk. See `Storage.sync` for the guarantees."""
        await self._perform(self._sync(_checked(name)))

    async def replace(self, name: str, data: bytes) -> None:
        """Atomically replace the contents of a file, or create it."""
        await self._perform(self._replace(_checked(name), data))

    async def remove(self, name: str) -> None:
        """Delete a file and flush the deletion to disk."""
        await self._perform(self._remove(_checked(name)))

    # ----------------------------------------------------------------------------------------------- the steps

    def _list(self) -> Steps[list[str]]:
        yield "read"
        return sorted(name for name in self._files.names() if _NAME.fullmatch(name))

    def _read(self, name: str) -> Steps[bytes]:
        yield "read"
        return self._files.read(name)

    def _append(self, name: str, data: bytes, sync: bool) -> Steps[None]:
        yield "write"
        self._files.append(name, data)
        if sync:
            # A simulation can crash here, with the data written but not yet synced.
            crash_point("appended")
            yield from self._sync(name)

    def _sync(self, name: str) -> Steps[None]:
        yield "sync"
        self._files.sync(name)
        # Sync the directory entry once, even for an existing file: its creator may have crashed before doing so.
        if name not in self._durable_names:
            yield from self._sync_names()
            self._durable_names.add(name)

    def _replace(self, name: str, data: bytes) -> Steps[None]:
        # Valid names cannot start with a dot, so this file never collides with one, and `list_files` omits it.
        new = f".{name}.new"
        try:
            yield "write"
            self._files.create(new, data)
            yield "sync"
            self._files.sync(new)
            yield "write"
            self._files.rename(new, name)
        except OSError:
            with contextlib.suppress(OSError):
                self._files.remove(new)  # to free its space on a full disk
            raise
        yield from self._sync_names()
        self._durable_names.add(name)

    def _remove(self, name: str) -> Steps[None]:
        yield "write"
        self._files.remove(name)
        self._durable_names.discard(name)
        yield from self._sync_names()

    def _sync_names(self) -> Steps[None]:
        yield "sync"
        self._files.sync_names()


def _checked(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid file name; it must consist of 1 to 200 letters, digits, dots, underscores or "
            "hyphens, and must not start with a dot"
        )
    return name
