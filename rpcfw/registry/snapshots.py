"""Hands out the last known registrations of each service to its watchers, as full snapshots.

Every kind of registry uses a `SnapshotHub`. The hub does no I/O and does not know where registrations come from. The
registry calls ``publish(service, registrations)`` with the full set each time it has read it, and returns
``hub.watch(service)`` from its own `watch`. The hub conflates for slow watchers, repeats nothing, bounds what it keeps,
and ends all watches with ``close()``. A registry that reads only the services which are watched is told by
``first(service)`` and ``last(service)``, both plain functions called on the loop: the usual first starts a task, the
usual last cancels it and calls ``forget(service)``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable

from rpcfw._core.runtime.notifier import KeyedNotifier
from rpcfw._core.text.logs import get_logger
from rpcfw.registry.registration import Registration

log = get_logger("rpcfw.registry")

MAX_REGISTRATIONS = 4096
"""The largest number of registrations kept for one service, by default."""


class SnapshotHub:
    """The last known registrations of each service, and their watchers. One object serves one event loop.

    Args:
        first: called with a service when its first watcher begins.
        last: called with a service when its last watcher has ended: it was closed or cancelled, or the hub was closed.
        limit: the largest number of registrations kept for a service. When there are more, a warning is logged and
            those whose keys sort first are kept, so that all clients keep the same ones.
    """

    def __init__(
        self,
        *,
        first: Callable[[str], None] | None = None,
        last: Callable[[str], None] | None = None,
        limit: int = MAX_REGISTRATIONS,
    ) -> None:
        if limit < 1:
            raise ValueError(f"limit={limit} would keep no registration: give at least 1")
        self._first = first
        self._last = last
        self._limit = limit
        self._known: dict[str, frozenset[Registration]] = {}
        self._views: dict[str, Iterable[Registration]] = {}
        self._watchers: dict[str, int] = {}
        self._notifier = KeyedNotifier()
        self._too_many: set[str] = set()
        self.closed = False

    # ------------------------------------------------------------------------------------ for the registry

    def publish(self, service: str, registrations: Iterable[Registration]) -> None:
        """Set the registrations of a service: all of them, not only new ones. An empty set is valid.

        Watchers are only woken by a change. After `close` this does nothing.
        """
        if self.closed:
            return
        self._views.pop(service, None)
        snapshot = self._bounded(service, frozenset(registrations))
        if self._known.get(service) == snapshot:
            return
        self._known[service] = snapshot
        self._notifier.notify(service)

    def publish_view(self, service: str, view: Iterable[Registration]) -> None:
        """Publish a live view of a service's registrations. It is copied only when a watcher needs a snapshot."""
        if not self.closed:
            self._views[service] = view
            self._notifier.notify(service)

    def known(self, service: str) -> frozenset[Registration] | None:
        """What was published last for a service; None when nothing was, which is not the same as an empty set."""
        if service in self._views:
            self._known[service] = self._bounded(service, frozenset(self._views.pop(service)))
        return self._known.get(service)

    def services(self) -> frozenset[str]:
        """The services that have a registration."""
        return frozenset(filter(self.known, [*self._known, *self._views]))

    def watched(self) -> tuple[str, ...]:
        """The services that are being watched, in the order in which their watches began."""
        return tuple(self._watchers)

    def is_watched(self, service: str) -> bool:
        """Return whether a service has a watcher."""
        return service in self._watchers

    def forget(self, service: str) -> None:
        """Drop what is known of a service. Its next watcher waits for the next `publish`."""
        self._known.pop(service, None)
        self._views.pop(service, None)
        self._too_many.discard(service)

    def close(self) -> None:
        """End all watches. Later ones end at once. May be called again."""
        self.closed = True
        self._notifier.notify_all()
        self._known.clear()
        self._views.clear()

    # ------------------------------------------------------------------------------------ for the watchers

    async def watch(self, service: str) -> AsyncGenerator[frozenset[Registration], None]:
        """See `Registry.watch`: gives what is known at once, then each different snapshot."""
        if self.closed:
            return
        self._watchers[service] = self._watchers.get(service, 0) + 1
        seen: frozenset[Registration] | None = None
        try:
            if self._watchers[service] == 1 and self._first is not None:
                self._first(service)
            while not self.closed:
                known = self.known(service)
                if known is None or known == seen:
                    await self._notifier.next_change(service)
                    continue
                seen = known
                yield known
        finally:
            self._watchers[service] -= 1
            if not self._watchers[service]:
                del self._watchers[service]
                if self._last is not None:
                    self._last(service)

    def _bounded(self, service: str, snapshot: frozenset[Registration]) -> frozenset[Registration]:
        if len(snapshot) <= self._limit:
            self._too_many.discard(service)
            return snapshot
        if service not in self._too_many:
            self._too_many.add(service)
            log.warning(
                "%s has %d registrations, more than %d: the others are ignored",
                service,
                len(snapshot),
                self._limit,
            )
        by_key = sorted(snapshot, key=lambda registration: (registration.key, str(registration.endpoint)))
        return frozenset(by_key[: self._limit])
