"""Decides which of a registry's entries a client connects to.

A registry reports the complete list after each change. This module reduces that list to the addresses that have
changed, so that a rolling deploy of thousands of instances does not take quadratic time.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterable, Mapping

from rpcfw.registry import Registration
from rpcfw.router.subset import ranking

Changes = Mapping[str, Registration | None]
"""The new registration at each changed address, or None if the client should stop using the address."""


class RankedAddresses:
    """Addresses in the order in which one client prefers them for its subset."""

    def __init__(self, client_id: str) -> None:
        self._rank = ranking(client_id)
        self._by_priority = defaultdict[int, list[tuple[bytes, str]]](list)

    def add(self, address: str, priority: int) -> None:
        """Insert an address."""
        bisect.insort(self._by_priority[priority], (self._rank(address), address))

    def remove(self, address: str, priority: int) -> None:
        """Remove an address that was added with this priority."""
        group = self._by_priority[priority]
        del group[bisect.bisect_left(group, (self._rank(address), address))]

    def first(self, size: int) -> set[str]:
        """Return up to `size` addresses of each priority, so that a client can fail over to the next priority."""
        return {address for group in self._by_priority.values() for _, address in group[:size]}


class Membership:
    """The entries of one service, and the subset of them that a client uses.

    Attributes:
        listed: all entries, by address.
        extra: the addresses that traffic rules need beyond the subset.
    """

    def __init__(self, client_id: str, subset_size: int | None) -> None:
        self.listed: dict[str, Registration] = {}
        self.extra: set[str] = set()
        self._client_id = client_id
        self._subset_size = subset_size
        self._subset: set[str] = set()
        self._ranked = RankedAddresses(client_id)
        self._snapshot: frozenset[Registration] = frozenset()
        self._entries_at = defaultdict[str, list[Registration]](list)  # a registry may list an address twice

    def update(self, registrations: Iterable[Registration]) -> Changes:
        """Replace all entries.

        New nodes are added in the order of the result. That is the user's order for a list of URLs. A registry's
        snapshot has no order, so its changes are sorted to keep simulations repeatable.
        """
        if isinstance(registrations, frozenset):
            snapshot = registrations
            changed = sorted(snapshot ^ self._snapshot, key=_address)
        else:
            ordered = {each.endpoint.address: each for each in registrations}.values()
            snapshot = frozenset(ordered)
            changed = [each for each in ordered if each not in self._snapshot]
            changed += sorted(self._snapshot - snapshot, key=_address)
        self._snapshot = snapshot
        changes = {}
        for registration in changed:
            address = registration.endpoint.address
            if registration in snapshot:
                self._entries_at[address].append(registration)
            else:
                self._entries_at[address].remove(registration)
            changes[address] = _chosen(self._entries_at[address])
        for address, entry in changes.items():
            self._set_entry(address, entry)
        return changes if self._subset_size is None else self._within_subset(changes, self._subset_size)

    def extend(self, candidates: Iterable[Registration]) -> Changes:
        """Add servers that a traffic rule needs to `extra`: up to `subset_size` candidates of each priority."""
        size = self._subset_size
        if size is None:
            return {}
        ranked = RankedAddresses(self._client_id)
        for registration in candidates:
            ranked.add(registration.endpoint.address, registration.priority)
        self.extra |= ranked.first(size)
        return self._within_subset({}, size)

    def _set_entry(self, address: str, entry: Registration | None) -> None:
        previous = self.listed.get(address)
        if self._subset_size is not None:
            if previous is not None:
                self._ranked.remove(address, previous.priority)
            if entry is not None:
                self._ranked.add(address, entry.priority)
        if entry is None:
            del self.listed[address]
            del self._entries_at[address]
            self.extra.discard(address)
        else:
            self.listed[address] = entry

    def _within_subset(self, changes: Changes, size: int) -> Changes:
        """Select the subset again, and return the changes to it and to its entries."""
        before = self._subset
        after = self._subset = self._ranked.first(size) | self.extra
        result = {address: entry for address, entry in changes.items() if address in after}
        for address in sorted(before ^ after):
            result[address] = self.listed[address] if address in after else None
        return result


def _address(entry: Registration) -> str:
    return entry.endpoint.address


def _chosen(entries: list[Registration]) -> Registration | None:
    """Return the entry to use for an address. If there are several, every client chooses the same one."""
    if len(entries) == 1:
        return entries[0]
    return max(entries, key=lambda entry: (str(entry.endpoint), entry.version, entry.instance), default=None)
