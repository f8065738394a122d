"""FollowedFile: a small file of secrets or keys that may change while a program runs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

from rpcfw._core.text.logs import get_logger

logger = get_logger("rpcfw.auth")

T = TypeVar("T")
_LOOK_S = 1.0
"""The least time between two checks whether a file has changed."""


class FollowedFile(Generic[T]):
    """Reads a file, and reads it again when it has changed.

    Args:
        path: of the file.
        parse: converts its bytes to a value. It raises ValueError with a text that does not quote the file.
    """

    def __init__(self, path: Path, parse: Callable[[bytes], T]) -> None:
        self.path = path
        self._parse = parse
        self._stamp: tuple[int, ...] | None = None
        self._looked_at = -1.0

    def read(self) -> T:
        """The present value. Raises ValueError that names the file."""
        self._stamp = self._stamped()
        try:
            return self._parse(self.path.read_bytes())
        except OSError as error:
            raise ValueError(f"cannot read {self.path}: {error.strerror}") from None
        except ValueError as error:
            raise ValueError(f"cannot use {self.path}: {error}") from None

    def changed(self) -> T | None:
        """The value if it has changed, else None. If the new file cannot be used, that is logged once."""
        now = asyncio.get_running_loop().time()
        if 0 <= now - self._looked_at < _LOOK_S:
            return None
        self._looked_at = now
        if self._stamped() == self._stamp:
            return None
        try:
            return self.read()
        except ValueError as error:
            logger.warning("%s; its earlier content stays in force", error)
            return None

    def look_now(self) -> None:
        """Let the next `changed` check the file, however soon it comes."""
        self._looked_at = -1.0

    def _stamped(self) -> tuple[int, ...] | None:
        try:
            found = os.stat(self.path)
        except OSError:
            return None
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
