"""Distributes each service's registrations to its watchers as complete snapshots.

Every registry uses a `SnapshotHub`, which does no I/O. The registry calls `publish()` with the full set after each
read, and delegates its own `watch()` to the hub. The hub combines updates for slow watchers, drops duplicates and
limits the snapshot size.

A registry that only reads watched services passes the sync callbacks `first` and `last`, which run on the event loop.
Typically, `first` starts a task, and `last` cancels it.
"""

from collections.abc import AsyncGenerator, Callable, Iterable

from rpcfw._core.runtime.notifier import KeyedNotifier
from rpcfw._core.text.logs import get_logger
from rpcfw.registry.registration import Registration

log = get_logger("rpcfw.registry")

MAX_REGISTRATIONS = 50_000
"""The maximum number of registrations per service.

If there are more, a warning is logged and the list is sorted by key and truncated, so that all clients keep the same.
"""


class SnapshotHub:
    """Holds the latest registrations of each service and notifies watchers. Use it from a single event loop.

    Args:
        first: Called with the service name when its first watcher starts. It must cause a `publish()`, because the
            hub then discards a service's registrations when its last watcher ends.
        last: Called with the service name when its last watcher is closed or cancelled, or when the hub is closed.
    """

    def __init__(
        self, *, first: Callable[[str], None] | None = None, last: Callable[[str], None] | None = None
    ) -> None:
        self._first = first
        self._last = last
        self._known: dict[str, frozenset[Registration]] = {}
        # The arguments of `publish_view` that have not been read yet. They supersede the entries in `_known`.
        self._views: dict[str, Iterable[Registration]] = {}
        self._watchers: dict[str, int] = {}
        self._notifier = KeyedNotifier()
        self._over_limit: set[str] = set()  # the services whose excess has been logged
        self.closed = False

    # ------------------------------------------------------------------------------------ for the registry

    def publish(self, service: str, registrations: Iterable[Registration]) -> None:
        """Replace the complete set of registrations for a service. The set may be empty.

        Watchers are only woken if the set has changed. Does nothing after `close()`.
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
        """Publish a service's registrations without copying them.

        The caller may continue to modify `view`. A copy is made only when the registrations are read.
        """
        if not self.closed:
            self._views[service] = view
            self._notifier.notify(service)

    def known(self, service: str) -> frozenset[Registration] | None:
        """Return the last published registrations of a service, or `None` if nothing has been published for it."""
        if service in self._views:
            self._known[service] = self._bounded(service, frozenset(self._views.pop(service)))
        return self._known.get(service)

    def services(self) -> frozenset[str]:
        """Return the names of all services that have registrations."""
        return frozenset(filter(self.known, [*self._known, *self._views]))

    def watched(self) -> tuple[str, ...]:
        """Return the names of the watched services, in the order in which their watches started."""
        return tuple(self._watchers)

    def is_watched(self, service: str) -> bool:
        """Return whether a service has a watcher."""
        return service in self._watchers

    def forget(self, service: str) -> None:
        """Discard a service's cached registrations, so that new watchers wait for the next `publish()`."""
        self._known.pop(service, None)
        self._views.pop(service, None)
        self._over_limit.discard(service)

    def close(self) -> None:
        """Stop all `watch()` iterators. Safe to call more than once.

        Iterators that are started afterwards end immediately.
        """
        self.closed = True
        self._notifier.notify_all()
        self._known.clear()
        self._views.clear()

    # ------------------------------------------------------------------------------------ for the watchers

    async def watch(self, service: str) -> AsyncGenerator[frozenset[Registration]]:
        """Yield a service's full set of registrations as soon as it is known, and again after each change."""
        if self.closed:
            return
        self._watchers[service] = self._watchers.get(service, 0) + 1
        seen: frozenset[Registration] | None = None
        try:
            if self._watchers[service] == 1 and self._first is not None:
                self._first(service)
            while not self.closed:
                known = self.known(service)
                # The identity test is a shortcut: `==` compares all members even if both sets are the same object.
                if known is None or known is seen or known == seen:
                    await self._notifier.next_change(service)
                    continue
                seen = known
                yield known
        finally:
            self._watchers[service] -= 1
            if not self._watchers[service]:
                del self._watchers[service]
                if self._first is not None:
                    self.forget(service)
                if self._last is not None:
                    self._last(service)

    def _bounded(self, service: str, snapshot: frozenset[Registration]) -> frozenset[Registration]:
        if len(snapshot) <= MAX_REGISTRATIONS:
            self._over_limit.discard(service)
            return snapshot
        if service not in self._over_limit:
            self._over_limit.add(service)
            log.warning(
                "%s has %d registrations, which exceeds the limit of %d; ignoring the excess",
                service,
                len(snapshot),
                MAX_REGISTRATIONS,
            )
        by_key = sorted(snapshot, key=lambda registration: (registration.key, str(registration.endpoint)))
        return frozenset(by_key[:MAX_REGISTRATIONS])
