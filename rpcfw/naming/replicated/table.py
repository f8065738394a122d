"""The in-memory table of leases, registrations and names in a replicated registry.

The table can be saved in a Raft snapshot. Leases are only removed by commands in the Raft log.
"""

from collections import Counter
from collections.abc import Collection, Sequence

import msgspec

from rpcfw.naming.interface import Claim, Listed, Refusal
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.table import Lease, LeaseTable, NameEntry, ServiceEntries
from rpcfw.registry.registration import Registration


class SavedLease(msgspec.Struct, array_like=True):
    """A lease with its registrations and names, as stored in a Raft snapshot."""

    lease: str
    client: str
    number: int
    declared: list[str]
    claims: list[Claim]
    lost: dict[str, tuple[int, str]]


class SavedEntry(msgspec.Struct, array_like=True):
    """A registration as stored in a Raft snapshot. `lease` is an index into `SavedTable.leases`."""

    key: str
    lease: int
    put_at: float


class SavedService(msgspec.Struct, array_like=True):
    """The registered servers of one service, as stored in a Raft snapshot."""

    revision: int
    entries: list[SavedEntry]


class SavedName(msgspec.Struct, array_like=True):
    """A name binding as stored in a Raft snapshot: the index of its lease, and when it was bound."""

    lease: int
    bound_at: float


class SavedTable(msgspec.Struct):
    """The state of the registry table, as stored in a Raft snapshot."""

    revision: int
    leases: list[SavedLease]
    services: dict[str, SavedService]
    names: dict[str, SavedName]


class ReplicatedTable(LeaseTable):
    """The leases, registrations and names of a replicated registry, changed only by Raft log commands."""

    def configure(self, lease_s: float, bounds: RegistryLimits) -> None:
        """Set the lease duration and resource limits to those of a newly elected leader."""
        self._lease_s, self._bounds = lease_s, bounds

    @property
    def lease_s(self) -> float:
        """The lease duration in seconds."""
        return self._lease_s

    @property
    def leases(self) -> Collection[str]:
        """The IDs of all leases."""
        return self._leases.keys()

    def end(self, leases: Sequence[str]) -> None:
        """Remove the given leases."""
        for lease_id in leases:
            if lease_id in self._leases:
                self._end(lease_id)

    def _reinstate(self, now: float, lease: Lease, key: str) -> None:
        """List a registration again without checking the limits, because all versions must apply `Renew` alike.

        Only a stored log can have a `Renew` that restores a registration. See `Leader._renew`.
        """
        self._put(now, lease, *lease.declared[key])

    def unbind_from(self, name: str, lease_id: str, number: int) -> None:
        """Remove a name binding, but only if its lease ID and `Claim.number` match the given values."""
        if self.holder(name) == (lease_id, number):
            self.unbind(name)

    def holder(self, name: str) -> tuple[str, int] | None:
        """Return the lease ID and `Claim.number` of a name binding, or None if the name is not bound."""
        binding = self._names.get(name)
        if binding is None:
            return None
        return binding.lease.id, binding.lease.claims[name].number

    # ------------------------------------------------------------------------------------ checks for the leader

    def is_unchanged(
        self, lease_id: str, number: int, registrations: Sequence[str], names: Sequence[Claim]
    ) -> bool:
        """Return whether the table already contains exactly these registrations and names for the lease.

        If so, `Leader` answers the request without writing to the Raft log. `number` is the lease's sequence number,
        which increases with each change.
        """
        lease = self._leases.get(lease_id)
        return (
            lease is not None
            and lease.number == number
            and not lease.lost
            and {text for text, _ in lease.declared.values()} == {*registrations}
            and lease.claims == {claim.name: claim for claim in names}
            and self.has_all_registrations(lease_id)
        )

    def has_all_registrations(self, lease_id: str) -> bool:
        """Return whether all of a lease's registrations are still present in the table."""
        by_service = self._by_service
        return all(
            (of_service := by_service.get(registration.service)) is not None and key in of_service.entries
            for key, (_, registration) in self._leases[lease_id].declared.items()
        )

    def taken_from(self, lease_id: str, number: int) -> list[Refusal] | None:
        """Return an error for each of a lease's names that has been removed or taken over.

        Returns None if the lease or sequence number is unknown.
        """
        lease = self._leases.get(lease_id)
        return lease.refusals() if lease is not None and lease.number == number else None

    # ------------------------------------------------------------------------------------------------ snapshots

    def saved(self) -> SavedTable:
        """Return all leases, registrations and names in the form that is stored in a Raft snapshot."""
        indexes = {lease_id: index for index, lease_id in enumerate(self._leases)}
        return SavedTable(
            self._revision,
            [
                SavedLease(
                    lease.id,
                    lease.client,
                    lease.number,
                    [text for text, _ in lease.declared.values()],
                    [*lease.claims.values()],
                    lease.lost,
                )
                for lease in self._leases.values()
            ],
            {
                service: SavedService(
                    of_service.revision,
                    [
                        SavedEntry(key, indexes[lease.id], listed.put_at)
                        for key, (listed, lease) in of_service.entries.items()
                    ],
                )
                for service, of_service in self._by_service.items()
            },
            {
                name: SavedName(indexes[binding.lease.id], binding.bound_at)
                for name, binding in self._names.items()
            },
        )

    def restore(self, saved: SavedTable) -> None:
        """Replace the contents of the table with a snapshot, and report each service that changed."""
        before = {service: of_service.revision for service, of_service in self._by_service.items()}
        leases = [_restored(one) for one in saved.leases]
        self._revision = saved.revision
        self._leases = {lease.id: lease for lease in leases}
        self._by_service = {
            service: _restored_service(of_service, [leases[entry.lease] for entry in of_service.entries])
            for service, of_service in saved.services.items()
        }
        self._names = {}
        for name, saved_name in saved.names.items():
            lease = leases[saved_name.lease]
            self._names[name] = NameEntry(lease.claims[name].registration, saved_name.bound_at, lease)
        self._declared = sum(len(lease.declared) for lease in leases)
        self._leases_of = Counter(lease.client for lease in leases)
        self._declared_of, self._names_of = Counter(), Counter()
        for lease in leases:
            self._declared_of[lease.client] += len(lease.declared)
            self._names_of[lease.client] += len(lease.claims)
        for service in before.keys() | self._by_service.keys():
            if before.get(service) != self.revision(service):
                self._changed(service)


def _restored(saved: SavedLease) -> Lease:
    # `ends_at` is unused in a replicated registry, whose `Leader` tracks the expiry times.
    lease = Lease(saved.lease, saved.client, saved.number, ends_at=0.0, lost=saved.lost)
    for text in saved.declared:
        registration = Registration.from_json(text)
        lease.declared[registration.key] = text, registration
    lease.claims = {claim.name: claim for claim in saved.claims}
    return lease


def _restored_service(saved: SavedService, leases: Sequence[Lease]) -> ServiceEntries:
    of_service = ServiceEntries(revision=saved.revision)
    for entry, lease in zip(saved.entries, leases, strict=True):
        text, registration = lease.declared[entry.key]
        of_service.entries[entry.key] = Listed(registration.endpoint.address, text, entry.put_at), lease
        of_service.size += len(text)
    return of_service
