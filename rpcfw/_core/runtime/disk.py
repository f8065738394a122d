"""Portable file operations: detecting changes, locks, flushing a directory, and atomic replacement."""

import os
import sys
import time
from pathlib import Path

BINARY = getattr(os, "O_BINARY", 0)
"""The flag for `os.open` that stops Windows from translating line endings."""
_REPLACE_DELAYS_S = (0.001, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0) if sys.platform == "win32" else ()


def stamp_of(status: os.stat_result) -> object:
    """Return a value that changes if a file is modified or replaced."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def current_stamp(path: str | Path) -> object:
    """Return the `stamp_of` a file, or None if it is missing or inaccessible."""
    try:
        return stamp_of(os.stat(path))
    except OSError:
        return None


def try_lock(descriptor: int) -> bool:
    """Lock a file until its descriptor is closed. Return False if another descriptor holds the lock."""
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except PermissionError if sys.platform == "win32" else BlockingIOError:  # noqa: B030  # both are classes
        return False
    return True


def open_directory_lock(path: Path) -> int:
    """Return a descriptor with which `try_lock` locks a directory. Windows can only lock a file in it."""
    if sys.platform == "win32":
        return os.open(path / ".rpcfw.lock", os.O_RDONLY | os.O_CREAT)
    return os.open(path, os.O_RDONLY)


def sync_directory(path: Path) -> None:
    """Flush the entries of a directory to disk. Does nothing on Windows, where Python cannot open a directory."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def replace_file(source: str | Path, target: Path) -> None:
    """Rename a closed file over another. On Windows, block for up to 2 seconds while a reader has either one open."""
    for delay_s in _REPLACE_DELAYS_S:
        try:
            return os.replace(source, target)
        except PermissionError:
            time.sleep(delay_s)  # noqa: TID251  # real files are never replaced in a simulation
    return os.replace(source, target)
