"""Lets a server command start and exit although its stdout or stderr is closed or cannot be written."""

import atexit
import contextlib
import os
import sys
from collections.abc import Iterator
from typing import TextIO

from rpcfw._core.runtime.write_errors import drop_unwritable_output

_STDERR_DESCRIPTOR = 2


@contextlib.contextmanager
def tolerating_lost_output() -> Iterator[None]:
    """Open the standard streams that are closed, and keep unwritable output from changing the exit code."""
    _open_closed_streams()
    atexit.register(drop_unwritable_output)  # runs after the application's exit hooks, which may log
    try:
        yield
    finally:
        drop_unwritable_output()


def _open_closed_streams() -> None:
    """Connect closed standard streams to the null device, so that no socket or file receives their descriptors."""
    if sys.stdin is not None and sys.stdout is not None and sys.stderr is not None:
        return
    # The system assigns the lowest free descriptor.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR_DESCRIPTOR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdout = sys.stdout or _null_stream()
    sys.stderr = sys.stderr or _null_stream()


def _null_stream() -> TextIO:
    descriptor = os.open(os.devnull, os.O_WRONLY)
    return open(descriptor, "w", encoding="utf-8", errors="backslashreplace", closefd=False)
