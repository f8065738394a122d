"""Lets a server command start and exit although its stdout or stderr is closed or cannot be written."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import TextIO

from rpcfw._core.runtime.write_errors import ignore_write_errors, raise_write_errors

_STDERR_DESCRIPTOR = 2


@contextlib.contextmanager
def tolerating_lost_output() -> Iterator[None]:
    """Drop the output that cannot be written, until the process exits or calls `raise_stdout_errors`."""
    _open_closed_streams()
    ignore_write_errors(sys.__stdout__)
    ignore_write_errors(sys.__stderr__)
    try:
        yield
    finally:
        ignore_write_errors(sys.__stdout__)  # a handler's failed output may still be in the buffer


def raise_stdout_errors() -> None:
    """Raise the errors of stdout while the server runs, because a handler may write data there."""
    raise_write_errors(sys.__stdout__)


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
