"""The interface of a storage, and what it guarantees after a crash."""

from __future__ import annotations

from typing import Protocol


class Storage(Protocol):
    """One directory of files.

    Operations take effect in the order of the calls, even if several are waiting. A cancelled one may have happened, or
    may happen later. A name consists of letters, digits and ``. _ -``, and does not begin with a dot.

    Raises:
        OSError: an error of the disk, such as EIO or ENOSPC, or FileNotFoundError for a missing file.
        ValueError: the name is not valid.
    """

    async def list_files(self) -> list[str]:
        """The names of all files, sorted."""
        ...

    async def read(self, name: str) -> bytes:
        """The whole content of a file, including data that are not synced."""
        ...

    async def append(self, name: str, data: bytes, *, sync: bool = False) -> None:
        """Append to a file, which is created if it is missing. Until `sync`, a crash may lose any part of the data.

        After an error, a part of the data may have been written.

        Args:
            name: the name of the file.
            data: the data to append.
            sync: also sync the file, which is faster than a separate operation.
        """
        ...

    async def sync(self, name: str) -> None:
        """Write appended data to the disk. After this they survive a crash.

        After an error, data appended since the last sync may be lost, even if a later sync succeeds: write them again
        with `replace`, or stop.
        """
        ...

    async def replace(self, name: str, data: bytes) -> None:
        """Replace the content of a file, or create it. A crash leaves either the old or the new content."""
        ...

    async def remove(self, name: str) -> None:
        """Remove a file, durably."""
        ...
