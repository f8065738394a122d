"""Merges the registrations that several registries report for one service.

Servers register with every registry, so the result is the union. If a registry becomes unreachable or restarts, its
last known data is used until a reachable registry has complete data. This module does no I/O; the caller passes in the
time.
"""

import dataclasses
import math
from collections.abc import Mapping

from rpcfw.registry import Registration
from rpcfw.registry.table import RegistrationTable

Entries = Mapping[str, tuple[Registration, float]]
"""Maps each address to its registration and the registration time on the event loop's clock."""


@dataclasses.dataclass(frozen=True, slots=True)
class EntryChanges:
    """The new or changed entries and the removed addresses since a registry's previous report."""

    entries: Entries
    removed: list[str]


@dataclasses.dataclass(slots=True)
class _Source:
    """The registrations that one registry has reported, and that registry's status."""

    entries: dict[str, tuple[Registration, float]] = dataclasses.field(default_factory=dict)
    former: dict[str, tuple[Registration, float]] = dataclasses.field(default_factory=dict)
    """Entries from before the registry restarted that it has not reported again yet."""
    settled_at: float = math.inf
    is_up: bool = False
    trusted_until: float = math.inf
    """If the registry is down, its entries are used until this time, even if another registry is available."""
    is_used: bool = True
    """Whether the merged list includes this registry's entries."""


class View:
    """The list of servers for one service, combined from the reports of several registries."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source] = {}
        self._merged = RegistrationTable()
        self._changed: set[str] = set()  # the addresses that must be merged again

    def update(
        self,
        source: str,
        entries: Entries | EntryChanges | None,
        settled_at: float,
        alone_until: float | None = None,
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
        # An isolated registry repeats its status, and its entries would never expire if each report extended the time.
        # Set the time only if the registry was up until now, or has never reported (`trusted_until` is infinite).
        elif state.is_up or state.trusted_until == math.inf:
            state.is_up, state.trusted_until = False, alone_until
        state.settled_at = settled_at
        if entries is None:
            return
        # Treat a complete list as a change that first removes all previous entries.
        changes = entries if isinstance(entries, EntryChanges) else EntryChanges(entries, [*state.entries])
        for address in changes.removed:
            state.entries.pop(address, None)
        for address, entry in changes.entries.items():
            state.entries[address] = entry
            state.former.pop(address, None)
        self._changed.update(changes.removed, changes.entries)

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
        complete = [state for state in self._sources.values() if state.is_up and now >= state.settled_at]
        for state in complete:
            self._changed.update(state.former)
            state.former.clear()
        for state in self._sources.values():
            # An unreachable registry's entries are better than none, so only a complete list can displace them.
            is_used = state.is_up or not complete or now < state.trusted_until
            if is_used != state.is_used:
                state.is_used = is_used
                self._changed.update(state.former, state.entries)
        for address in self._changed:
            self._merged.put(address, self._newest(address))
        self._changed.clear()
        return self._merged.snapshot() if self._merged.by_address or complete else None

    def _newest(self, address: str) -> Registration | None:
        newest, newest_at = None, -math.inf
        for state in self._sources.values():
            entry = state.entries.get(address) or state.former.get(address)
            if state.is_used and entry is not None and entry[1] >= newest_at:
                newest, newest_at = entry
        return newest

    def next_change(self, now: float) -> float:
        """Return the time at which cached registry data next expires, or `math.inf` if nothing is due to expire."""
        times = [state.settled_at for state in self._sources.values() if state.is_up]
        times += [state.trusted_until for state in self._sources.values() if not state.is_up]
        return min((time for time in times if time > now), default=math.inf)
