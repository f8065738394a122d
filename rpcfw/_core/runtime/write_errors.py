"""Keeps a dead pipe or a full disk behind stdout or stderr from stopping a server's process.

Catching the error of a write is not enough. The text stays in the stream's buffer, so every later flush fails too, as
when `multiprocessing` starts a process or Python exits. The text must be dropped below the buffer instead.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterator
from typing import TextIO


def ignore_write_errors(stream: TextIO | None) -> None:
    """Drop the output that a stream cannot write. Later output is written again once that is possible."""
    file = _file_of(stream)
    if file is None:
        return

    # Look this up now, because Python can clear this module's globals before a program's last output at exit.
    write_to_file = io.FileIO.write

    def write(data: bytes) -> int:
        try:
            return write_to_file(file, data)
        except OSError:
            return len(data)

    # Override the method instead of replacing the stream, because log handlers may already refer to the stream.
    vars(file)["write"] = write


def raise_write_errors(stream: TextIO | None) -> None:
    """Undo `ignore_write_errors`."""
    if (file := _file_of(stream)) is not None:
        vars(file).pop("write", None)


@contextlib.contextmanager
def ignoring_write_errors(stream: TextIO | None) -> Iterator[None]:
    """Drop the output that a stream cannot write during the block."""
    ignore_write_errors(stream)
    try:
        yield
    finally:
        raise_write_errors(stream)


def _file_of(stream: TextIO | None) -> io.FileIO | None:
    buffer = getattr(stream, "buffer", None)
    file = getattr(buffer, "raw", buffer)  # with PYTHONUNBUFFERED, the file is in place of the buffer
    return file if isinstance(file, io.FileIO) else None
