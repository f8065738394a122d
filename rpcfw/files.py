"""Read and write files as streams of chunks, with disk I/O in a thread.

To send a file, return `read_file` from a method. To save a received stream, pass it to `write_file`.
"""

import asyncio
import contextlib
import errno
import os
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

from rpcfw._core.failures.statuses import FileTooLarge
from rpcfw._core.runtime.disk import replace_file
from rpcfw._imports import _keeper

__all__ = ["read_file", "write_file"]

PIECE_BYTES = 256 * 1024
"""The default chunk size. It matches the default frame size and flow control window."""


async def read_file(
    path: str | os.PathLike[str], *, offset: int = 0, piece_bytes: int = PIECE_BYTES
) -> AsyncIterator[bytes]:
    """Read a file as a stream of chunks.

    Args:
        path: The file to read.
        offset: The position to start from, in bytes.
        piece_bytes: The maximum size of each chunk.

    Raises:
        OSError: The file cannot be opened. Raised when you request the first chunk.
    """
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
    """Write a stream of chunks to a file and return the number of bytes written.

    The data is written to a temporary file, which replaces `path` once it is complete. If the stream fails or is
    cancelled, the temporary file is removed.

    Raises:
        OSError: The file cannot be written, or the data exceeds `max_bytes`. If a method does not catch the latter,
            the caller gets RESOURCE_EXHAUSTED, or status 413 over HTTP.
    """
    path, size = Path(path), 0
    part = path.with_name(f".{secrets.token_hex(8)}.part")
    file = open(part, "xb")  # noqa: ASYNC230, SIM115  # not in a thread, so that a cancelled call cannot leave it behind
    try:
        with file:
            async for piece in pieces:
                if max_bytes is not None and size + len(piece) > max_bytes:
                    raise FileTooLarge(
                        errno.EFBIG, f"the file is larger than the limit of {max_bytes:,} bytes"
                    )
                size += await asyncio.to_thread(file.write, piece)
        await asyncio.to_thread(replace_file, part, path)
    except BaseException:
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)
        raise
    return size


_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
