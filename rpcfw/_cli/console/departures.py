"""Remembers the instances that have just left the registry. Otherwise, a service looks healthy right after a crash."""

from __future__ import annotations

from collections.abc import Iterable

from rpcfw.registry import Registration

GONE_S = 120.0


class Departures:
    """The instances that one service has lost. Each is listed for `GONE_S`, or until a new one takes its place."""

    def __init__(self) -> None:
        self._present: dict[str, Registration] = {}
        self.gone: dict[str, tuple[Registration, float]] = {}
        """The registration and the time of departure by address, oldest first."""

    def update(self, now: float, registrations: Iterable[Registration]) -> None:
        """Compare the service's instances with those of the previous update."""
        present = {each.endpoint.address: each for each in registrations}
        replacements = len(present.keys() - self._present.keys() - self.gone.keys())
        for address in sorted(self._present.keys() - present.keys()):
            self.gone[address] = self._present[address], now
        missing = [
            address for address, (_, at) in self.gone.items() if address not in present and now - at < GONE_S
        ]
        self.gone = {address: self.gone[address] for address in missing[replacements:]}
        self._present = present
