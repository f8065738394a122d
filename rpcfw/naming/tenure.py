"""Tracks how certain a process is that it still holds a name.

A registry reports a `rebind` at the next renewal, but only while it knows the lease. Once the lease has lapsed, another
server may have taken the name unnoticed, so the process must not take it back by force.
"""

from __future__ import annotations

import math


class Tenure:
    """The time for which each registry has certainly kept a name for this process. Times are on the loop's clock."""

    __slots__ = ("_has_lapsed", "_new_until", "_renewed_until")

    def __init__(self) -> None:
        self._new_until = math.inf  # until then, the binding counts as kept without any renewal
        # Registering again does not count as a renewal, because another server may have held the name in between.
        self._renewed_until: dict[str, float] = {}
        self._has_lapsed = False

    @property
    def has_begun(self) -> bool:
        """Whether the binding has been entered."""
        return self._new_until != math.inf

    def begin(self, now: float, lease_s: float) -> None:
        """Record that a registry has accepted the name."""
        # Within half a lease, no lease can expire. After that, a previous holder in contact has been told.
        self._new_until = now + lease_s / 2

    def record_renewal(self, registry: str, sent_at: float, lease_s: float) -> None:
        """Record a renewal that a registry has granted."""
        self._has_lapsed = not self._is_unbroken(sent_at)
        self._renewed_until[registry] = sent_at + lease_s

    def is_kept_by(self, registry: str, now: float) -> bool:
        """Return whether the lease in a registry cannot have expired yet."""
        return now < self._renewed_until.get(registry, self._new_until)

    def may_replace(self, registry: str, now: float) -> bool:
        """Return whether a `rebind` still has to take effect in a registry, which may have been unreachable so far."""
        return registry not in self._renewed_until and self._is_unbroken(now)

    def _is_unbroken(self, now: float) -> bool:
        return not self._has_lapsed and now < max([self._new_until, *self._renewed_until.values()])
