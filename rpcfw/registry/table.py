"""Keeps a service's registrations so that a snapshot is cheap after a small change.

Watchers receive complete sets. Building one from its members calls `Registration.__hash__` for each, whereas copying
another set reuses the stored hashes.
"""

from collections.abc import Mapping

from rpcfw.registry.registration import Registration


class RegistrationTable:
    """The registrations of one service, with at most one for each address."""

    def __init__(self) -> None:
        self._by_address: dict[str, Registration] = {}
        self._members: set[Registration] = set()

    @property
    def by_address(self) -> Mapping[str, Registration]:
        """The registration at each address."""
        return self._by_address

    def put(self, address: str, registration: Registration | None) -> None:
        """Replace the registration at an address. None removes it."""
        previous = self._by_address.get(address)
        if previous is registration:
            return
        if previous is not None:
            del self._by_address[address]
            self._members.remove(previous)
        if registration is not None:
            self._by_address[address] = registration
            self._members.add(registration)

    def snapshot(self) -> frozenset[Registration]:
        """Return a copy of all registrations."""
        return frozenset(self._members)
