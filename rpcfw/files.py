"""Reads and writes files as streams of pieces, with the disk access in a thread.

A method can return `read_file` to send a file, and pass a received stream to `write_file`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

__all__ = ["read_file", "write_file"]

PIECE_BYTES = 256 * 1024
"""The size of one frame, and of the credit of a stream."""


async def read_file(
    path: str | os.PathLike[str], *, offset: int = 0, piece_bytes: int = PIECE_BYTES
) -> AsyncIterator[bytes]:
    """Read a file in pieces, from `offset` on. If it cannot be opened, the first piece raises OSError."""
    file = await asyncio.to_thread(open, path, "rb")
    try:
        file.seek(offset)
        while piece := await asyncio.to_thread(file.read, piece_bytes):
            yield piece
    finally:
        file.close()


async def write_file(
    path: str | os.PathLike[str], pieces: AsyncIterator[bytes], *, max_bytes: int | None = None
) -> int:
    """Write a stream of pieces to a file, and return its size.

    The file gets its name, or replaces an existing one, when it is complete. If the stream fails or is cancelled,
    nothing is left. Raises OSError if the file cannot be written, or is larger than `max_bytes`.
    """
    path, size = Path(path), 0
    part = path.with_name(f".{secrets.token_hex(8)}.part")
    file = open(part, "xb")  # noqa: ASYNC230, SIM115  # not in a thread, so that a cancelled call cannot leave it behind
    try:
        with file:
            async for piece in pieces:
                if max_bytes is not None and size + len(piece) > max_bytes:
                    raise OSError(
                        errno.EFBIG, f"the file is larger than the {max_bytes:,} bytes that are allowed"
                    )
                size += await asyncio.to_thread(file.write, piece)
        await asyncio.to_thread(os.replace, part, path)
    except BaseException:
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)
        raise
    return size
