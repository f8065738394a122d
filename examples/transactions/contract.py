"""The coordinator and participant services and the transaction errors, shared by all schemes."""

from typing import Annotated, Protocol

import msgspec

import rpcfw
from examples.transactions.machine import Event, Outcome

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]
Text = Annotated[str, msgspec.Meta(max_length=1000)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=3600)]
RowName = Annotated[str, msgspec.Meta(min_length=1, max_length=500)]
Rows = Annotated[list[RowName], msgspec.Meta(max_length=1000)]


class Status(msgspec.Struct, frozen=True):
    """The status of a transaction.

    Attributes:
        gid: the global transaction ID.
        outcome: open, committed or aborted. The last two are final.
        is_over: whether all branches have finished.
        troubles: the error of each stuck branch, by method. `resume` retries them and `abandon` skips them.
    """

    gid: str
    outcome: Outcome
    is_over: bool
    troubles: dict[str, str]


class HistoryEntry(msgspec.Struct, frozen=True):
    """An entry in a transaction's history.

    Attributes:
        at: the Unix timestamp.
        event: the event that changed the state, or None for the start of the transaction.
    """

    at: float
    event: Event | None


class Epoch(msgspec.Struct, frozen=True):
    """A fencing token that identifies which of a log's successive coordinators sent a command.

    Attributes:
        log: the unique name of the log.
        number: increases with each new coordinator.
    """

    log: Name
    number: Annotated[int, msgspec.Meta(ge=1)]


class Aborted(rpcfw.ServiceError):
    """The transaction had no effect, or its effects are being rolled back."""

    gid: str
    why: str


class OutcomeUnknown(rpcfw.ServiceError):
    """The transaction may or may not commit. Call the coordinator's `outcome` method with the gid to find out."""

    gid: str


class TooLate(rpcfw.ServiceError):
    """The transaction is already decided and accepts no more calls, or another caller started it."""

    gid: str


class RowLocked(rpcfw.ServiceError):
    """Another transaction holds the row lock and did not release it in time."""

    row: str
    gid: str


class EpochOver(rpcfw.ServiceError):
    """The command was rejected because its coordinator has been replaced."""

    latest: int


class Refused(rpcfw.ServiceError):
    """A branch permanently failed to perform an action."""

    why: str


@rpcfw.service("transactions.Coordinator")
class Coordinator(Protocol):
    """Decides the outcome of each transaction and instructs its branches."""

    @rpcfw.method(idempotent=True, raises=[TooLate])
    async def begin(self, gid: Name, timeout_s: Seconds, owner: Text = "") -> None:
        """Start a transaction. It is aborted if it stays open for longer than `timeout_s`."""

    @rpcfw.method(idempotent=True, raises=[TooLate])
    async def enlist(self, gid: Name, branch: Name, method: Name, note: Text = "") -> None:
        """Register a branch before its method is called. `note` comes from the method's scheme marker."""

    @rpcfw.method(idempotent=True, raises=[RowLocked, TooLate])
    async def lock(self, gid: Name, branch: Name, rows: Rows, wait_s: Seconds) -> None:
        """Lock the rows that a branch will change, waiting until all of them are free.

        The locks are released when the transaction commits or the branch has rolled back.
        """

    @rpcfw.idempotent
    async def decide(self, gid: Name, commit: bool) -> Outcome:
        """Request a commit or an abort, and return the outcome. A commit request can still result in an abort."""
        ...

    @rpcfw.idempotent
    async def outcome(self, gid: Name) -> Outcome:
        """Wait for the outcome of a transaction. If it has not started yet, it is aborted and can never start.

        Call this within the coordinator's retention period. A pruned transaction cannot be distinguished from one that
        never started, so it is reported as aborted.
        """
        ...

    @rpcfw.idempotent
    async def status(self, gid: Name, until_over: bool = False) -> Status:
        """Return the status of a transaction. If `until_over` is true, first wait for it to finish."""
        ...

    @rpcfw.idempotent
    async def unfinished(self) -> list[Status]:
        """List up to 1,000 unfinished transactions, starting with those that have stuck branches."""
        ...

    @rpcfw.idempotent
    async def resume(self, gid: Name, why: Text = "") -> None:
        """Retry the stuck branches of a transaction."""

    @rpcfw.idempotent
    async def abandon(self, gid: Name, why: Annotated[Text, msgspec.Meta(min_length=1)]) -> None:
        """Skip the remaining branch actions of a decided transaction. The caller must repair the data manually."""

    @rpcfw.idempotent
    async def history(self, gid: Name) -> list[HistoryEntry]:
        """Return the first 1,000 events of a transaction, including operator actions and their reasons."""
        ...


@rpcfw.service("transactions.Branches")
class Branches(Protocol):
    """The participant service that the coordinator calls. Do not expose it to other callers."""

    @rpcfw.method(idempotent=True, timeout_s=5.0, raises=[Refused, EpochOver])
    async def act(
        self, gid: Name, branch: Name, method: Name, action: Name, epoch: Epoch | None = None
    ) -> None:
        """Perform a scheme's action on the branch that was created by calling `method`."""
