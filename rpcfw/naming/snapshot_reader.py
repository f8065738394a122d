"""Reads the snapshots that a registry sends while a service is watched."""

from __future__ import annotations

from rpcfw.naming.interface import Snapshot
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import EntryReader


class SnapshotReader:
    """Reads the snapshots of one service. Registrations it has read before are not parsed again.

    Args:
        address: of the registry, for the log.
        service: the name of the service.

    Attributes:
        revision: of the snapshot that was read last; -1 before the first.
    """

    def __init__(self, address: str, service: str) -> None:
        self.revision = -1
        self._service = service
        self._reader = EntryReader(address)
        self._known: dict[str, Registration] = {}

    def read(self, snapshot: Snapshot, now: float) -> dict[str, tuple[Registration, float]] | None:
        """By address: each registration, and when it was made on this loop's clock. None when nothing has changed."""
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
