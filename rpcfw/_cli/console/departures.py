"""Remembers the instances that have just left the registry. Otherwise, a service looks healthy right after a crash."""

import bisect
from collections.abc import Iterable
from typing import NamedTuple

from rpcfw.registry import Registration

GONE_S = 120.0


class Departure(NamedTuple):
    """An instance that has left the registry."""

    registration: Registration
    arrived_at: float
    left_at: float


class Departures:
    """The instances that one service has lost. Each is listed for `GONE_S`, unless it returns or is replaced.

    A new instance replaces one older instance if the arrival and the departure are less than `GONE_S` apart, in either
    order. The instances of the first update replace nothing, because no instance is older.
    """

    def __init__(self) -> None:
        self._present: dict[str, Registration] = {}
        self._arrived_at: dict[str, float] = {}
        self._spares: list[str] = []
        """The addresses of the new instances that have not replaced one yet, oldest first."""
        self.gone: dict[str, Departure] = {}
        """The departures by address, oldest first."""

    def update(self, now: float, registrations: Iterable[Registration]) -> None:
        """Compare the service's instances with those of the previous update."""
        before = self._present
        self._present = {each.endpoint.address: each for each in registrations}
        for address in sorted(before.keys() - self._present.keys()):
            self.gone[address] = Departure(before[address], self._arrived_at.pop(address), now)
        for address in sorted(self._present.keys() - before.keys()):
            self._arrived_at[address] = now
            if address in self.gone:
                del self.gone[address]
            else:
                self._spares.append(address)
        self._expire(now - GONE_S)
        self._replace()

    def _expire(self, cutoff: float) -> None:
        self.gone = {address: each for address, each in self.gone.items() if each.left_at > cutoff}
        recent = {address for address, at in self._arrived_at.items() if at > cutoff}
        self._spares = [address for address in self._spares if address in recent]

    def _replace(self) -> None:
        """Pair each lost instance with the first spare that is newer, and forget both."""
        for address, lost in list(self.gone.items()):
            first_newer = bisect.bisect_right(self._spares, lost.arrived_at, key=self._arrived_at.__getitem__)
            if first_newer < len(self._spares):
                del self._spares[first_newer]
                del self.gone[address]
