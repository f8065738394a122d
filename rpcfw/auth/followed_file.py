"""Reloads small token and key files when they change."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import os
import time
from collections.abc import Callable
from pathlib import Path

from rpcfw._core.runtime.disk import current_stamp
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.text_input import TextError, text_of

logger = get_logger("rpcfw.auth")

_CHECK_INTERVAL_S = 1.0
"""Minimum interval between checks for changes."""
_REWRITE_S = 3.0
"""How long a file can be empty because an editor or a script is rewriting it."""


class FollowedText:
    """Returns the last valid contents of a file when called. Creating it raises ValueError if there are none.

    Args:
        path: The path of the file.
        parse: Converts the file's bytes to the text; see `FollowedFile`.
        grants_access: Whether callers are compared with the text. If so, it becomes "" once the file stays empty.
    """

    def __init__(self, path: Path, parse: Callable[[bytes], str], *, grants_access: bool = False) -> None:
        self._grants_access = grants_access
        self._file = FollowedFile(path, parse, if_empty="" if grants_access else None)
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
            text = self._file.changed() if self._is_regular else None
            if text is not None and (text or self._grants_access):
                self._keep(text)
        return self._text

    def _keep(self, text: str) -> None:
        self._text = text
        if self._copy:
            with contextlib.suppress(OSError):
                draft = self._copy.with_suffix(f".{os.getpid()}")
                draft.write_text(text, "utf-8")
                draft.replace(self._copy)


class FollowedFile[T]:
    """A file that is parsed again whenever it changes.

    Args:
        path: The path of the file.
        parse: Converts the file's bytes to a value. If it raises ValueError, the message must not quote the content.
        if_empty: The value once the file has been empty for a few seconds. If the file grants access, pass a
            value that matches no credentials. By default, an empty file is ignored like any other invalid one.
    """

    def __init__(self, path: Path, parse: Callable[[bytes], T], *, if_empty: T | None = None) -> None:
        self.path = path
        self._parse = parse
        self._if_empty = if_empty
        # The Unix time since which the file has been empty. It is reset once `changed` has reported that.
        self._emptied_at = math.inf
        self._stamp: object = None
        self._is_unreadable = False  # a lack of file descriptors can end without a change of the file
        self._checked_at = -math.inf

    def read(self) -> T:
        """Read and parse the file. Raises ValueError, with the path in the message, if that fails."""
        self._stamp = current_stamp(self.path)
        self._is_unreadable = False
        self._emptied_at = math.inf
        try:
            data = self.path.read_bytes()
            if self._if_empty is not None and _is_blank(data):
                # An idle server reads the file long after it was emptied. A file server's clock may be ahead.
                self._emptied_at = min(self.path.stat().st_mtime, time.time())
            return self._parse(data)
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
        has_changed = current_stamp(self.path) != self._stamp
        if has_changed or self._is_unreadable:
            try:
                return self.read()
            except ValueError as error:
                is_repeated = self._is_unreadable and not has_changed
                if not is_repeated and not self._stays_empty:
                    logger.warning("%s; still using its previous content", error)
        if not self._stays_empty:
            return None
        logger.warning("%s is empty, so its previous credentials are revoked", self.path)
        self._emptied_at = math.inf
        return self._if_empty

    @property
    def _stays_empty(self) -> bool:
        return time.time() - self._emptied_at >= _REWRITE_S  # files have real times, even in a simulation

    def force_check(self) -> None:
        """Make the next call to `changed` check the file regardless of the polling interval."""
        self._checked_at = -math.inf


def _is_blank(data: bytes) -> bool:
    try:
        return not text_of(data).strip()
    except TextError:
        return False
