"""Merges what several registries say about one service into one set of registrations.

Servers register at every registry, so the result is the union. What an unreachable registry said last keeps counting
until a reachable one has complete data, and so does what a registry knew before it restarted. Nothing here does I/O:
the time is passed in.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from rpcfw.registry import Registration

Entries = Mapping[str, tuple[Registration, float]]
"""By address: a registration, and when it was made, in seconds of this loop's clock."""


@dataclasses.dataclass(slots=True)
class _Source:
    """What one registry says."""

    entries: Entries = dataclasses.field(default_factory=dict)
    former: dict[str, tuple[Registration, float]] = dataclasses.field(default_factory=dict)
    """Entries from before its restart that it has not repeated yet."""
    settled_at: float = math.inf
    is_up: bool = False
    trusted_until: float = math.inf
    """While it is down: until when its entries count although another registry is up."""


class View:
    """The merged registrations of one service."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source] = {}

    def update(
        self, source: str, entries: Entries | None, settled_at: float, alone_until: float | None = None
    ) -> None:
        """Take in a snapshot of one registry.

        Args:
            source: the address of the registry.
            entries: all registrations it has, or None when they have not changed.
            settled_at: before this time its data may be incomplete.
            alone_until: set when it has lost contact with the other members of a replicated registry. It then counts
                until this time, like a registry that is down.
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
        """A registry cannot be reached. Its entries count until `trusted_until`, or until another one is up."""
        state = self._sources.setdefault(source, _Source())
        if state.is_up:
            state.is_up, state.trusted_until = False, trusted_until

    def restarted(self, source: str) -> None:
        """A registry has restarted and knows nothing yet: keep what it said before."""
        state = self._sources.setdefault(source, _Source())
        state.former.update(state.entries)
        state.entries = {}

    def merged(self, now: float) -> frozenset[Registration] | None:
        """All registrations; None while no registry has complete data and none is known.

        When two registries differ about one address, the newer registration counts.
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
        """When `merged` may change without an update; `math.inf` when it will not."""
        times = [state.settled_at for state in self._sources.values() if state.is_up]
        times += [state.trusted_until for state in self._sources.values() if not state.is_up]
        return min((time for time in times if time > now), default=math.inf)
