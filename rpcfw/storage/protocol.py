"""The `Storage` interface and its crash guarantees."""

from typing import Protocol


class Storage(Protocol):
    """The interface for a directory of crash-safe files.

    Operations take effect in the order in which they are called, even if several are pending. A cancelled operation may
    still take effect, possibly later. File names can contain letters, digits and ``. _ -``, and must not start with a
    dot.

    Raises:
        OSError: A disk error occurred, such as EIO or ENOSPC, or the file does not exist.
        ValueError: The file name is invalid.
    """

    async def list_files(self) -> list[str]:
        """Return the names of all files, sorted."""
        ...

    async def read(self, name: str) -> bytes:
        """Return the contents of a file, including data that has not been synced."""
        ...

    async def append(self, name: str, data: bytes, *, sync: bool = False) -> None:
        """Append data to a file, creating the file if it does not exist.

        Until the file is synced, a crash can lose any part of the data. If this method raises an error, part of the
        data may have been written.

        Args:
            name: The file name.
            data: The data to append.
            sync: Whether to also sync the file. This is faster than calling `sync` separately.
        """
        ...

    async def sync(self, name: str) -> None:
        """Flush appended data to disk so that it survives a crash.

        If this method raises an error, the data appended since the last sync may be lost, even if a later sync
        succeeds. In that case, rewrite the file with `replace` or stop using it.
        """
        ...

    async def replace(self, name: str, data: bytes) -> None:
        """Replace the content of a file, or create it. A crash leaves either the old or the new content."""
        ...

    async def remove(self, name: str) -> None:
        """Delete a file and flush the deletion to disk."""
        ...
