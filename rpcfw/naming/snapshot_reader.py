"""Parses the server lists that a registry streams to a client."""

from __future__ import annotations

from rpcfw.naming.interface import Snapshot
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import EntryReader


class SnapshotReader:
    """Parses the server lists that a registry sends for one service, caching the registrations it has seen.

    Args:
        address: the registry's address, for log messages.
        service: the service name.

    Attributes:
        revision: the revision of the last snapshot, or -1 before the first one.
    """

    def __init__(self, address: str, service: str) -> None:
        self.revision = -1
        self._service = service
        self._reader = EntryReader(address)
        self._known: dict[str, Registration] = {}

    def read(self, snapshot: Snapshot, now: float) -> dict[str, tuple[Registration, float]] | None:
        """Parse a list of servers received from a registry, or return None if the list is unchanged.

        The result maps each address to its registration and the registration time on the event loop's clock.
        """
        self.revision = snapshot.revision
        if snapshot.registrations is None:
            return None
        entries: dict[str, tuple[Registration, float]] = {}
        known: dict[str, Registration] = {}
        for listed in snapshot.registrations:
            text = listed.registration
            registration = self._known.get(text) or self._reader.read(
                self._service, f"{self._service}/{listed.address}", text.encode()
            )
            if registration is not None:
                known[text] = registration
                entries[listed.address] = registration, now - (snapshot.now - listed.put_at)
        self._known = known
        return entries
