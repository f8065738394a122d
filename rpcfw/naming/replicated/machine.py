"""The replicated state of a registry: a table that changes only through log commands.

Every member applies the same commands in the same order. This module therefore never reads a clock, and a lease only
ends through a command. Only the leader tracks renewals.
"""

from collections.abc import Callable

import msgspec

from rpcfw.naming.interface import LEASE_S, Refusal
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.replicated.commands import FORMAT, Expire, Lead, Register, Renew, Unbind, decode
from rpcfw.naming.replicated.table import ReplicatedTable, SavedTable
from rpcfw.raft import UnknownCommand
from rpcfw.registry.registration import Registration


class _Saved(msgspec.Struct):
    format: int
    count: int
    clock: float
    lease_s: float
    bounds: RegistryLimits
    table: SavedTable


class RegistryMachine:
    """The state machine of a replicated registry.

    Attributes:
        changed: called with each service that has changed.
        applied: called after each command, with the lease ID of a `Register` (even a rejected one) or a successful
            `Renew`, or else with an empty string.
        table: the leases, registrations and names.
        count: the number of applied commands. Members with the same count have the same table.
        clock: the time of the latest command, in seconds since the first leader started.
        fault: the reason why this member has stopped applying commands, or an empty string.
    """

    def __init__(self) -> None:
        self.changed: Callable[[str], None] = lambda service: None
        self.applied: Callable[[str], None] = lambda lease: None
        self.table = ReplicatedTable(LEASE_S, RegistryLimits(), self._service_changed)
        self.count = 0
        self.clock = 0.0
        self.fault = ""
        self._bounds = RegistryLimits()

    def apply(self, command: bytes) -> list[Refusal] | None:
        """Apply a Raft log command, and return the registrations and names that were rejected.

        Returns None if the command renews an unknown lease.

        Raises:
            RpcError: if the command is rejected. Every member raises the same error. See `LeaseTable.register`.
            UnknownCommand: if a newer rpcfw version wrote the command. No further commands are applied.
        """
        if self.fault:
            raise UnknownCommand(self.fault)
        try:
            change = decode(command)
            if isinstance(change, Lead):
                _check_format(change.format)
        except ValueError as error:
            self.fault = str(error)
            raise UnknownCommand(self.fault) from error
        self.count += 1
        granted = ""
        try:
            match change:
                case Register():
                    granted = change.lease
                    return self._register(change)
                case Renew():
                    # `renew` returns None if the lease or its sequence number is unknown.
                    lost_names = self.table.renew(self._advance_clock(change.at), change.lease, change.number)
                    granted = change.lease if lost_names is not None else ""
                    return lost_names
                case Expire():
                    self.table.end(change.leases)
                case Unbind():
                    self.table.unbind_from(change.name, change.lease, change.number)
                case Lead():
                    self._advance_clock(change.at)
                    self._configure(change.lease_s, change.bounds)
            return []
        finally:
            self.applied(granted)

    def _register(self, change: Register) -> list[Refusal]:
        read = [(text, Registration.from_json(text)) for text in change.registrations]
        lease = change.lease, change.number
        return self.table.register(self._advance_clock(change.at), change.client, lease, read, change.names)

    def save(self) -> bytes:
        """Serialize the registry's state for a Raft snapshot.

        Raises `ValueError` if an earlier command could not be decoded, which prevents log compaction.
        """
        if self.fault:
            raise ValueError(self.fault)
        return msgspec.msgpack.encode(
            _Saved(FORMAT, self.count, self.clock, self.table.lease_s, self._bounds, self.table.saved())
        )

    def load(self, state: bytes) -> None:
        """Replace the state with a snapshot. Raises `ValueError` if the snapshot cannot be read."""
        saved = msgspec.msgpack.decode(state, type=_Saved)
        _check_format(saved.format)
        self.count, self.clock = saved.count, saved.clock
        self._configure(saved.lease_s, saved.bounds)
        self.table.restore(saved.table)
        self.applied("")

    def _service_changed(self, service: str) -> None:
        """Call the current `changed` callback, which `RegistryMember` sets after the table has been created."""
        self.changed(service)

    def _configure(self, lease_s: float, bounds: RegistryLimits) -> None:
        self._bounds = bounds
        self.table.configure(lease_s, bounds)

    def _advance_clock(self, at: float) -> float:
        """Advance the clock. It never moves backwards, even if a new leader's clock is slightly behind."""
        self.clock = max(self.clock, at)
        return self.clock


def _check_format(number: int) -> None:
    if number > FORMAT:
        raise ValueError(
            f"the registry's data was written by a newer version of rpcfw (format version {number}, but the latest "
            f"supported version is {FORMAT}); upgrade rpcfw"
        )
