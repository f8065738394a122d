"""Reloads small token and key files when they change."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

from rpcfw._core.text.logs import get_logger

logger = get_logger("rpcfw.auth")

T = TypeVar("T")
_CHECK_INTERVAL_S = 1.0
"""Minimum interval between checks for changes."""


class FollowedText:
    """Returns the last valid contents of a file when called. Creating it raises ValueError if there are none."""

    def __init__(self, path: Path, parse: Callable[[bytes], str]) -> None:
        self._file = FollowedFile(path, parse)
        # The worker processes of `rpcfw run` keep the last valid content in a private folder. A worker that replaces a
        # crashed one can then start even if the file is invalid at that moment.
        folder = os.environ.get("RPCFW_WORKER_COPIES")
        self._copy = Path(folder, hashlib.sha256(bytes(path)).hexdigest()) if folder else None
        try:
            self._keep(self._file.read())
        except ValueError as error:
            if not (os.environ.get("RPCFW_WORKER_CRASHED") and self._copy and self._copy.exists()):
                raise
            logger.warning("%s; still using its previous content", error)
            self._text = self._copy.read_text("utf-8")
        self._is_regular = path.is_file()  # a pipe can only be read once

    def __call__(self) -> str:
        """Return the contents, checking the file at most once a second."""
        with contextlib.suppress(RuntimeError):  # no event loop is running yet
            if self._is_regular and (text := self._file.changed()):
                self._keep(text)
        return self._text

    def _keep(self, text: str) -> None:
        self._text = text
        if self._copy:
            with contextlib.suppress(OSError):
                draft = self._copy.with_suffix(f".{os.getpid()}")
                draft.write_text(text, "utf-8")
                draft.replace(self._copy)


class FollowedFile(Generic[T]):
    """A file that is parsed again whenever it changes.

    Args:
        path: The path of the file.
        parse: Converts the file's bytes to a value. If it raises ValueError, the message must not quote the content.
    """

    def __init__(self, path: Path, parse: Callable[[bytes], T]) -> None:
        self.path = path
        self._parse = parse
        self._stamp: tuple[int, ...] | None = None
        self._is_unreadable = False  # a lack of file descriptors can end without a change of the file
        self._checked_at = -math.inf

    def read(self) -> T:
        """Read and parse the file. Raises ValueError, with the path in the message, if that fails."""
        self._stamp = self._current_stamp()
        self._is_unreadable = False
        try:
            return self._parse(self.path.read_bytes())
        except OSError as error:
            self._is_unreadable = True
            raise ValueError(f"cannot read {self.path}: {error.strerror}") from None
        except ValueError as error:
            raise ValueError(f"failed to load {self.path}: {error}") from None

    def changed(self) -> T | None:
        """Return the parsed contents if the file has changed, or None.

        An invalid file is ignored, and an unreadable one is tried again at the next check. Both are logged once.
        """
        now = asyncio.get_running_loop().time()
        # The difference can be negative on another event loop, such as a simulated one. Check the file in that case.
        if 0 <= now - self._checked_at < _CHECK_INTERVAL_S:
            return None
        self._checked_at = now
        has_changed = self._current_stamp() != self._stamp
        if not has_changed and not self._is_unreadable:
            return None
        try:
            return self.read()
        except ValueError as error:
            is_repeated = self._is_unreadable and not has_changed
            if not is_repeated:
                logger.warning("%s; still using its previous content", error)
            return None

    def force_check(self) -> None:
        """Make the next call to `changed` check the file regardless of the polling interval."""
        self._checked_at = -math.inf

    def _current_stamp(self) -> tuple[int, ...] | None:
        try:
            found = os.stat(self.path)
        except OSError:
            return None
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
