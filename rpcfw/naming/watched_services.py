"""Merges and publishes the registrations of the services that a `NamingRegistry` watches.

The `replica` module handles communication with the registries.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math

from rpcfw.naming.view import Entries, View
from rpcfw.registry.snapshots import SnapshotHub


@dataclasses.dataclass(slots=True)
class _WatchedService:
    view: View = dataclasses.field(default_factory=View)
    timer: asyncio.TimerHandle | None = None

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


class WatchedServices:
    """Combines the server lists from several registries, and publishes the result for each watched service."""

    def __init__(self, hub: SnapshotHub) -> None:
        self._hub = hub
        self._services: dict[str, _WatchedService] = {}

    def add(self, service: str) -> None:
        """Start tracking a service."""
        self._services[service] = _WatchedService()

    def remove(self, service: str) -> None:
        """Stop tracking a service and discard its cached server lists."""
        watched = self._services.pop(service, None)
        if watched is not None:
            watched.stop_timer()

    def clear(self) -> None:
        """Stop tracking all services and discard their cached server lists."""
        for service in [*self._services]:
            self.remove(service)

    def update(
        self,
        registry: str,
        service: str,
        entries: Entries | None,
        settled_at: float,
        alone_until: float | None = None,
    ) -> None:
        """Record the list of servers that one registry reported for a service; see `View.update`."""
        watched = self._services.get(service)
        if watched is not None:
            watched.view.update(registry, entries, settled_at, alone_until)
            self._publish(service)

    def restarted(self, registry: str) -> None:
        """Record that a registry has restarted; see `View.restarted`."""
        for watched in self._services.values():
            watched.view.restarted(registry)

    def disconnected(self, registry: str, trusted_until: float) -> None:
        """Mark a registry as unreachable; see `View.disconnected`."""
        for service, watched in self._services.items():
            watched.view.disconnected(registry, trusted_until)
            self._publish(service)

    def _publish(self, service: str) -> None:
        """Publish a service's merged server list, and set a timer to publish it again when stale entries expire."""
        watched = self._services.get(service)
        if watched is None:
            return
        loop = asyncio.get_running_loop()
        now = loop.time()
        found = watched.view.merged(now)
        if found is not None:
            self._hub.publish(service, found)
        watched.stop_timer()
        changes_at = watched.view.next_change(now)
        if changes_at < math.inf:
            watched.timer = loop.call_at(changes_at, self._publish, service)
