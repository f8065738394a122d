"""Decides which server or client runs the cleanup hooks of an object that several of them have exported.

An object is "exported" while a peer holds a reference to it. Its `@rpcfw.on_release` hooks must run once, after the
last use, although each server and client of the process only counts its own uses. `claim` describes one exception.
"""

import asyncio
import contextvars
import os
import threading
import weakref
from typing import Any, Protocol


class Export(Protocol):
    """The state of an object in one server or client."""

    target: Any
    context: contextvars.Context
    uses: int


class Cleanup:
    """The exports of one object with cleanup hooks. They may belong to event loops in different threads."""

    __slots__ = ("__weakref__", "_exports", "_is_unclaimed")

    def __init__(self) -> None:
        # The event loop of each export, and whether it belongs to a client.
        self._exports: dict[Export, tuple[asyncio.AbstractEventLoop, bool]] = {}
        self._is_unclaimed = False

    @classmethod
    def add(cls, export: Export, *, is_client: bool) -> Cleanup:
        """Record that an object has been passed, and return its cleanup."""
        with _lock:
            cleanup = _by_id.setdefault(id(export.target), cls())
            cleanup._exports[export] = (asyncio.get_running_loop(), is_client)
            cleanup._is_unclaimed = True
        return cleanup

    def remove(self, export: Export) -> None:
        """Remove an export that has no uses left."""
        with _lock:
            del self._exports[export]

    def claim(self, export: Export) -> bool:
        """Return whether an export must run the hooks now.

        A server ignores the uses by this process's clients. For example, an object may subscribe to another service
        by passing itself through a client, and unsubscribe in its hook. If the server waited for that use to end, the
        hook would never run.
        """
        with _lock:
            _, is_client = self._exports[export]
            for other, (loop, other_is_client) in self._exports.items():
                if other_is_client and not is_client:
                    continue
                runs = getattr(loop, "runs", None)  # simulated loops know which hosts have crashed
                is_alive = not loop.is_closed() and (runs is None or runs(other.context))
                if other.uses and is_alive:
                    return False
            was_unclaimed, self._is_unclaimed = self._is_unclaimed, False
            return was_unclaimed


_by_id = weakref.WeakValueDictionary[int, Cleanup]()
_lock = threading.RLock()


def _after_fork() -> None:
    global _lock  # another thread may have held it
    _lock = threading.RLock()
    _by_id.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
