"""Notify watch calls of changes. No changes are queued here, so a slow watcher uses no extra memory."""

import asyncio
import contextlib
from collections.abc import Iterator


class Watchers:
    """The events of all watchers, by key and prefix."""

    def __init__(self) -> None:
        self._of_key: dict[str, set[asyncio.Event]] = {}
        self._of_prefix: dict[str, set[asyncio.Event]] = {}

    @contextlib.contextmanager
    def watching(self, key: str, is_prefix: bool) -> Iterator[asyncio.Event]:
        """Yield an event that is set when a matching key changes. Clear it before reading the changes."""
        waiting = self._of_prefix if is_prefix else self._of_key
        changed = asyncio.Event()
        waiting.setdefault(key, set()).add(changed)
        try:
            yield changed
        finally:
            waiting[key].discard(changed)
            if not waiting[key]:
                del waiting[key]

    def tell(self, key: str | None) -> None:
        """Wake the watchers of a changed key, or all watchers if `key` is None."""
        for changed in self._of_key.get(key, ()) if key is not None else _all(self._of_key):
            changed.set()
        for prefix, waiting in self._of_prefix.items():
            if key is None or key.startswith(prefix):
                for changed in waiting:
                    changed.set()


def _all(waiting: dict[str, set[asyncio.Event]]) -> Iterator[asyncio.Event]:
    return (changed for events in waiting.values() for changed in events)
