"""Merges the registrations that several registries report for one service.

Servers register with every registry, so the result is the union. If a registry becomes unreachable or restarts, its
last known data is used until a reachable registry has complete data. This module does no I/O; the caller passes in the
time.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from rpcfw.registry import Registration

Entries = Mapping[str, tuple[Registration, float]]
"""Maps each address to its registration and the registration time on the event loop's clock."""


@dataclasses.dataclass(slots=True)
class _Source:
    """The registrations that one registry has reported, and that registry's status."""

    entries: Entries = dataclasses.field(default_factory=dict)
    former: dict[str, tuple[Registration, float]] = dataclasses.field(default_factory=dict)
    """Entries from before the registry restarted that it has not reported again yet."""
    settled_at: float = math.inf
    is_up: bool = False
    trusted_until: float = math.inf
    """If the registry is down, its entries are used until this time, even if another registry is available."""


class View:
    """The list of servers for one service, combined from the reports of several registries."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source] = {}

    def update(
        self, source: str, entries: Entries | None, settled_at: float, alone_until: float | None = None
    ) -> None:
        """Record the list of servers that one registry reported for this service.

        Args:
            source: the registry's address.
            entries: the registrations that the registry reported, or None if they are unchanged.
            settled_at: the time until which the registry's data may be incomplete.
            alone_until: None, unless the registry has lost contact with the other members of its cluster. In that case
                the registry is treated as unreachable, and its entries remain valid until this time.
        """
        state = self._sources.setdefault(source, _Source())
        if alone_until is None:
            state.is_up, state.trusted_until = True, math.inf
        elif state.is_up or state.trusted_until == math.inf:
            state.is_up, state.trusted_until = False, alone_until
        state.settled_at = settled_at
        if entries is not None:
            state.entries = entries
            for address in entries:
                state.former.pop(address, None)

    def disconnected(self, source: str, trusted_until: float) -> None:
        """Mark a registry as unreachable.

        The servers that it reported are still listed until the time `trusted_until`. After that, they are dropped as
        soon as another registry has a complete list.
        """
        state = self._sources.setdefault(source, _Source())
        if state.is_up:
            state.is_up, state.trusted_until = False, trusted_until

    def restarted(self, source: str) -> None:
        """Record that a registry has restarted and lost its data. Its previous entries are kept temporarily."""
        state = self._sources.setdefault(source, _Source())
        state.former.update(state.entries)
        state.entries = {}

    def merged(self, now: float) -> frozenset[Registration] | None:
        """Return the combined registrations from all registries.

        If two registries list the same address, the newer registration is used. Returns None instead of an empty set if
        no registry has a complete list yet.
        """
        for state in self._sources.values():
            if state.is_up and now >= state.settled_at:
                state.former.clear()
        is_complete = any(state.is_up and now >= state.settled_at for state in self._sources.values())
        found: dict[str, tuple[Registration, float]] = {}
        for state in self._sources.values():
            if not state.is_up and is_complete and now >= state.trusted_until:
                continue
            for part in (state.former, state.entries):
                for address, (registration, put_at) in part.items():
                    if address not in found or found[address][1] <= put_at:
                        found[address] = registration, put_at
        if not found and not is_complete:
            return None
        return frozenset(registration for registration, _ in found.values())

    def next_change(self, now: float) -> float:
        """Return the time at which cached registry data next expires, or `math.inf` if nothing is due to expire."""
        times = [state.settled_at for state in self._sources.values() if state.is_up]
        times += [state.trusted_until for state in self._sources.values() if not state.is_up]
        return min((time for time in times if time > now), default=math.inf)
