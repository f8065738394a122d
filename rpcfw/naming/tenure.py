"""Tracks how certain a process is that it still holds a name.

A registry reports a `rebind` at the next renewal, but only while it knows the lease. Once the lease has lapsed, another
server may have taken the name unnoticed, so the process must not take it back by force.
"""


class Tenure:
    """The time for which each registry has certainly kept a name for this process. Times are on the loop's clock.

    Attributes:
        has_begun: Whether the binding has been entered.
    """

    __slots__ = ("_has_lapsed", "_new_until", "_renewed_until", "has_begun")

    def __init__(self) -> None:
        self.has_begun = False
        self._new_until = 0.0  # set by `begin`
        # Maps each registry to the earliest time at which its lease can expire. Only renewals extend that time.
        # Registering again does not, because another server may have held the name in between.
        self._renewed_until: dict[str, float] = {}
        self._has_lapsed = False  # whether there was a time at which no registry certainly kept the name

    def begin(self, now: float, lease_s: float) -> None:
        """Record that a registry has accepted the name."""
        self.has_begun = True
        # The name counts as kept for half a lease without a renewal. The new lease cannot expire that soon, and by
        # then, a previous holder that can reach the registry has learned of the `rebind` from its own renewal.
        self._new_until = now + lease_s / 2

    def record_renewal(self, registry: str, sent_at: float, lease_s: float) -> None:
        """Record a renewal that a registry has granted."""
        if not self._is_unbroken(sent_at):
            self._has_lapsed = True
        self._renewed_until[registry] = sent_at + lease_s

    def is_kept_by(self, registry: str, now: float) -> bool:
        """Return whether the lease in a registry cannot have expired yet."""
        if registry in self._renewed_until:
            return now < self._renewed_until[registry]
        return self._is_new(now)

    def may_replace(self, registry: str, now: float) -> bool:
        """Return whether a `rebind` may still use force: the registry has never renewed it, and it has not lapsed."""
        return registry not in self._renewed_until and self._is_unbroken(now)

    def _is_new(self, now: float) -> bool:
        """Return whether the binding is so recent that it counts as kept without any renewal."""
        return not self.has_begun or now < self._new_until

    def _is_unbroken(self, now: float) -> bool:
        """Return whether some registry has certainly kept the name at all times until now."""
        if self._has_lapsed:
            return False
        return self._is_new(now) or any(now < until for until in self._renewed_until.values())
