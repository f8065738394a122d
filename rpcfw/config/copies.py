"""Local copies of the last good version of a source, for processes that start while it is down or invalid.

Like the snapshots of Nacos and Apollo clients, but only a version that passed validation is saved.

Even without a `cache` folder, the workers of `rpcfw run` share a copy in a private folder in `/dev/shm` or the
temporary folder.
"""

import contextlib
import hashlib
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Literal

import msgspec

from rpcfw._core.checks.capabilities import provides
from rpcfw._core.text.logs import get_logger
from rpcfw.config.source import ConfigError, Source

_log = get_logger("rpcfw.config")
Checkpoint = dict[str, tuple[bytes, int]]
"""The data and the inode number of each file or key that a source read."""


class _Saved(msgspec.Struct):
    format: Literal[1]
    checkpoint: Checkpoint
    document: dict[str, Any] | None


class ResumableSource:
    """A source that supports local copies, as all built-in sources do."""

    name: str

    def _checkpoint(self) -> Checkpoint:
        """Return the raw data of the last read."""
        return {}

    def _resume(self, checkpoint: Checkpoint) -> dict[str, Any]:
        """Continue as if the data of a checkpoint had just been read, and return the document."""
        return {}

    def _take_over(self, old: Source) -> None:
        """Copy the state that a checkpoint lacks from the source that this one replaces."""


class CachedSource(ResumableSource):
    """A source whose URL can name a folder for its local copies, with the `cache` option."""

    _cache_folder: str | None


class _OwnFiles(ResumableSource):
    name = "env_file and secrets_dir"


OWN_FILES: Any = _OwnFiles()
"""A placeholder source for the files that a settings class reads itself. Its copy has a document but no checkpoint."""


def checkpoint_of(source: Source) -> Checkpoint:
    """Return the data behind a source's last document. A custom source has none."""
    return source._checkpoint() if provides(source, ResumableSource) else {}


def continue_from(old: Source, new: Source) -> None:
    """Give a reopened source the last data of its predecessor, so that it notices an emptied file or a lost key."""
    if new is not old and (checkpoint := checkpoint_of(old)) and provides(new, ResumableSource):
        with contextlib.suppress(ConfigError):
            new._resume(checkpoint)
        new._take_over(old)


class Copy:
    """One reader's copy of a source, in the store's `cache` folder or in the folder that workers share.

    Each reader has its own file, because a document can be valid for one settings class and invalid for another.
    """

    def __init__(self, source: Source, reader: str) -> None:
        cache = source._cache_folder if provides(source, CachedSource) else None
        self.is_cache = bool(cache)
        # Use the cache folder, or else RPCFW_WORKER_COPIES, which the supervisor of `rpcfw run` sets. No copy is kept
        # if neither is set, or for a custom source.
        folder = None
        if provides(source, ResumableSource):
            folder = cache or os.environ.get("RPCFW_WORKER_COPIES")
        # `ascii` escapes the surrogates of an undecodable file name, which `encode` would reject.
        digest = hashlib.sha256(ascii((source.name, reader)).encode()).hexdigest()[:24]
        self._path = Path(folder, f"{digest}.json") if folder else None
        self._written = b""

    def restore(self, source: Source) -> dict[str, Any] | None:
        """Return the saved document, if any. The source continues as if it had read that version itself."""
        if self._path is None or not provides(source, ResumableSource):
            return None
        try:
            # Only trust root and this user. In a shared folder, someone else could otherwise supply the configuration.
            if sys.platform != "win32" and self._path.stat().st_uid not in (0, os.geteuid()):
                raise PermissionError("it belongs to another user")
            saved = msgspec.json.decode(self._path.read_bytes(), type=_Saved)
            document = source._resume(saved.checkpoint)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError, ConfigError) as error:
            _log.warning("ignoring the local copy %s: %s", self._path, error)
            return None
        return document if saved.document is None else saved.document

    def save(self, checkpoint: Checkpoint, document: dict[str, Any] | None = None) -> None:
        """Replace the copy atomically. A failure is logged.

        If you pass `document`, `restore` returns it instead of the parsed checkpoint. Traffic rules use this to save
        only the valid rules of a source.
        """
        if self._path is None:
            return
        data = msgspec.json.encode(_Saved(format=1, checkpoint=checkpoint, document=document), enc_hook=str)
        if data == self._written:
            return
        try:
            self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
            descriptor, draft = tempfile.mkstemp(dir=self._path.parent, prefix=".")  # with mode 0600
            with contextlib.ExitStack() as stack, open(descriptor, "wb") as file:
                stack.callback(Path(draft).unlink, missing_ok=True)
                file.write(data)
                file.flush()
                os.fsync(descriptor)
                file.close()  # Windows cannot rename an open file
                os.replace(draft, self._path)
            self._written = data
        except OSError as error:
            _log.warning("cannot save a local copy of the configuration in %s: %s", self._path.parent, error)
