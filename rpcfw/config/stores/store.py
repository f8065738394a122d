"""The logic that all remote stores share: following a key, and updating it with compare-and-swap.

A store's notifications only trigger a check of the key, and the key is also checked periodically. A lost notification
therefore delays a change but never hides it, whether the cause is a restart, a compaction or an expired session.

A key that is deleted on purpose removes its settings. A key that is "lost", because the store lost its data, is an
error instead, so that readers keep the last version.
"""

import abc
import asyncio
import contextlib
import copy
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote

from rpcfw._core.endpoint import without_password
from rpcfw._core.runtime.notifier import wait_at_most
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw.config.copies import CachedSource
from rpcfw.config.source import ConfigError, dump_document, format_of, parse_document
from rpcfw.registry.remote import TIMEOUT_S, StoreUnavailable, end_all, seconds, split_options, store_backoff

log = get_logger("rpcfw.config")

MAX_BYTES = 1_000_000
"""The maximum size of a stored document. ZooKeeper closes the connection at 1 MiB."""
POLL_S = 0.5
"""The interval between checks if the store sends no notifications, or is unavailable."""
UNKNOWN_OUTCOME = "the update was interrupted and may have been applied; check before you retry"
_MAX_CONFLICTS = 30


class StoredValue(NamedTuple):
    """The value of a key, and a version that changes with it."""

    data: bytes
    version: Any


@contextlib.contextmanager
def parsing(url: str, options: frozenset[str]) -> Iterator[tuple[SplitResult, dict[str, str], float]]:
    """Yield the parts, the options and the timeout of a URL. Invalid values in the block raise `ConfigError`."""
    name = without_password(url)
    try:
        parts, given = split_options(url, url.partition("://")[0].lower(), options | {"timeout_s", "cache"})
        yield parts, given, seconds(url, "timeout_s", given.get("timeout_s", str(TIMEOUT_S)))
    except ValueError as error:
        raise ConfigError(name, "", str(error).removeprefix(f"{name!r}: ")) from error


def key_of(path: str) -> str:
    """Return the key in the path of a URL, or raise `ValueError` if there is none."""
    if not path.strip("/"):
        raise ValueError("the URL has no key; add one after the address, such as /shop/config.json")
    return unquote(path.removeprefix("/"))


class StoreSource(CachedSource, abc.ABC):
    """A `Source` whose document is the value of one key. It connects on first use."""

    _check_s = 5.0
    """The interval between checks while the store is available."""
    _can_evict = False
    """Whether the store can lose one key and keep the others."""

    def __init__(self, url: str, key: str) -> None:
        self.name = without_password(url)
        self._key = key
        self._format = format_of(key) or "json"
        self._change_events: dict[asyncio.Event, None] = {}  # ordered, to keep simulations deterministic
        self._tasks: list[asyncio.Task[None]] | None = None
        cache = dict(parse_qsl(url.partition("?")[2], keep_blank_values=True)).get("cache")
        self._cache_folder = cache and os.path.abspath(os.path.expanduser(cache))
        if cache == "" or os.path.isfile(self._cache_folder or ""):
            raise ValueError(f"cache must be a folder, such as /var/cache/shop, got {cache!r}")
        # The value that readers use. It is kept while the key is lost, and is None if the key does not exist.
        self._last: StoredValue | None = None
        # Whether the store has been unavailable since the last successful read. If so, a missing key may be lost.
        self._had_outage = False
        self._checked_version: object = None  # the last result of `_version`
        # Counts the reads that failed or did not return the checked version. Each makes `changes` yield again.
        self._stale_reads = 0
        self._was_read = False
        self._was_lost = False  # whether the last read that reached the store found the key lost
        self._is_closed = False

    async def read(self) -> dict[str, Any]:
        """Return the document, which is empty if the key does not exist."""
        try:
            stored = await self._get()
            is_lost = stored is None and self._last is not None and not await self._was_deleted()
        except StoreUnavailable as error:
            self._stale_reads += 1
            self._had_outage = True
            raise ConfigError(self.name, "", str(error)) from error
        # Suppose that `changes` saw version A, this read returns B, and the key then goes back to A. `changes` would
        # see no difference, and the reader would keep B, so count this read as stale. Depending on the store,
        # `_checked_version` is either a whole `StoredValue` or only its version.
        if self._checked_version not in (stored, stored and stored.version):
            self._stale_reads += 1
        if self._was_lost and stored and self._last and stored.data != self._last.data:
            log.warning(
                "%s: the key is back with other contents, which replace all retained settings", self.name
            )
        self._was_lost = is_lost
        if is_lost:
            reason = "the key has disappeared; write it again, or set it to an empty string"
            raise ConfigError(self.name, "", reason)
        # Warn about a missing key once: when it is deleted, or at the first read.
        if stored is None and (self._last or not self._was_read):
            state = "does not exist yet; check the URL, or set the key to an empty string"
            if self._last:
                state = "was deleted, so its settings no longer apply"
            log.warning("%s: the key %r %s", self.name, self._key, state)
        self._last = stored
        self._was_read = True
        self._had_outage = False
        return self._parse(stored)

    async def update(self, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        """Replace the document with `change(document)`. After a concurrent write, `change` is called again."""
        backoff = store_backoff(new_rng())
        try:
            for _ in range(_MAX_CONFLICTS):
                base = stored = await self._get()
                if stored is None and self._last and not await self._was_deleted():
                    base = self._last  # readers still use the lost document, and this write replaces it
                previous = b"" if base is None else base.data
                data = dump_document(change(self._parse(base)), self.name, self._format, previous)
                self._check_size(len(data))
                if await self._put(data, None if stored is None else stored.version):
                    # If the key is lost before the next read, the next update must start from this data. A source
                    # without `_last`, such as a `sibling`, retains nothing. `_put` does not return the new version.
                    if self._last:
                        self._last = StoredValue(data, None)
                    return
                await asyncio.sleep(backoff.next_s())
        except StoreUnavailable as error:
            raise ConfigError(self.name, "", str(error)) from error
        raise ConfigError(
            self.name, "", f"other writers changed the key during {_MAX_CONFLICTS} attempts; try again"
        )

    async def changes(self) -> AsyncGenerator[None]:
        """Yield at the start, after each change, and when an outage begins or ends."""
        if self._tasks is None:
            self._tasks = self._start_watching()
        notified, seen = asyncio.Event(), None
        self._change_events[notified] = None
        try:
            while not self._is_closed:
                notified.clear()
                try:
                    self._checked_version = await self._version()
                    # Include `_stale_reads`, so that the consumer reads again if its last read failed or returned a
                    # version other than the checked one.
                    state: object = (self._checked_version, self._stale_reads)
                    wait_s = self._check_s
                except StoreUnavailable:
                    state = "unavailable"
                    wait_s = POLL_S
                    self._had_outage = True
                # The consumer calls `read` during the `yield`. If that read is stale, check again after `POLL_S`.
                stale_reads_before = self._stale_reads
                if state != seen and not self._is_closed:
                    seen = state
                    yield
                if self._stale_reads != stale_reads_before:
                    wait_s = POLL_S
                await wait_at_most(notified, wait_s)
        finally:
            del self._change_events[notified]

    def sibling(self, suffix: str) -> StoreSource:
        """Return the JSON document at `KEY.suffix`, for updates only. It shares this source's connection.

        `rules/history.py` stores the history of the traffic rules in that document.
        """
        sibling = copy.copy(self)
        sibling.name = f"{self.name} ({suffix})"
        sibling._key, sibling._format, sibling._last = f"{self._key}.{suffix}", "json", None
        return sibling

    async def close(self) -> None:
        """Close the connection and end all `changes()` iterators. Safe to call more than once."""
        self._is_closed = True
        self._notify()
        await end_all(self._tasks or ())
        await self._disconnect()

    def _notify(self, *_: object) -> None:
        """Make each `changes()` iterator check the key now. ZooKeeper's callback passes a path, which is ignored."""
        for notified in self._change_events:
            notified.set()

    def _checkpoint(self) -> dict[str, tuple[bytes, int]]:
        """Return the last data, for a local copy. The 0 takes the place of a file's inode number."""
        return {self._key: (self._last.data, 0)} if self._last else {}

    def _resume(self, checkpoint: dict[str, tuple[bytes, int]]) -> dict[str, Any]:
        """Continue from a local copy, and return its document. The time since it was saved counts as an outage."""
        stored = StoredValue(checkpoint[self._key][0], None) if self._key in checkpoint else None
        if not self._was_read:
            self._last, self._had_outage = stored, True
        return self._parse(stored)

    async def _was_deleted(self) -> bool:
        """Return whether the missing key was deleted on purpose, rather than lost with the store's data."""
        return not (self._had_outage or self._can_evict)

    def _parse(self, stored: StoredValue | None) -> dict[str, Any]:
        if stored is None:
            return {}
        self._check_size(len(stored.data))
        return parse_document(stored.data, self.name, self._format)

    def _check_size(self, size: int) -> None:
        if size > MAX_BYTES:
            raise ConfigError(
                self.name, "", f"the document exceeds {MAX_BYTES:,} bytes; split it into several keys"
            )

    def _start_watching(self) -> list[asyncio.Task[None]]:
        """Start the tasks that call `_notify`."""
        return []

    async def _version(self) -> object:
        """Return a value that changes whenever the document does."""
        return await self._get()  # versions alone may repeat after the store has lost its data

    @abc.abstractmethod
    async def _get(self) -> StoredValue | None:
        """Return the key's value, or `None` if it does not exist."""

    @abc.abstractmethod
    async def _put(self, data: bytes, version: Any) -> bool:
        """Write the key if it has this version, or create it if `version` is `None`. Return False on a conflict."""

    @abc.abstractmethod
    async def _disconnect(self) -> None:
        """Close the connection."""
