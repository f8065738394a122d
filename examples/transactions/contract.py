"""The services of coordinator and participants, and the errors of transactions. The same for all schemes."""

from __future__ import annotations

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
    """How a transaction is doing.

    Attributes:
        gid: its name.
        outcome: open, committed or aborted. The last two never change.
        is_over: all branches have done their part.
        troubles: what keeps branches from it, by their methods. `resume` has them try again, `abandon` gives them up.
    """

    gid: str
    outcome: Outcome
    is_over: bool
    troubles: dict[str, str]


class HistoryEntry(msgspec.Struct, frozen=True):
    """A line of a transaction's history.

    Attributes:
        at: seconds since 1970.
        event: that changed its state; None for its beginning.
    """

    at: float
    event: Event | None


class Epoch(msgspec.Struct, frozen=True):
    """Which coordinator sends a command, among those that have had the same log.

    Attributes:
        log: its name, which no other log has.
        number: later coordinators have higher ones.
    """

    log: Name
    number: Annotated[int, msgspec.Meta(ge=1)]


class Aborted(rpcfw.ServiceError):
    """The transaction had no effect, or what it had is being undone."""

    gid: str
    why: str


class OutcomeUnknown(rpcfw.ServiceError):
    """The transaction is committed or not, or will be. Ask the coordinator for its `outcome` by the gid."""

    gid: str


class TooLate(rpcfw.ServiceError):
    """The transaction is decided, and takes no more calls; or somebody else has begun it."""

    gid: str


class RowLocked(rpcfw.ServiceError):
    """Another transaction has locked the row, and has not ended in time."""

    row: str
    gid: str


class EpochOver(rpcfw.ServiceError):
    """The command came from a coordinator that another one has replaced. Nothing was done."""

    latest: int


class Refused(rpcfw.ServiceError):
    """A branch cannot do what it is told, and will not be able to."""

    why: str


@rpcfw.service("transactions.Coordinator")
class Coordinator(Protocol):
    """Decides what becomes of transactions, and has their branches do it."""

    @rpcfw.method(idempotent=True, raises=[TooLate])
    async def begin(self, gid: Name, timeout_s: Seconds, owner: Text = "") -> None:
        """Begin a transaction, to be aborted if it is open for longer than that."""

    @rpcfw.method(idempotent=True, raises=[TooLate])
    async def enlist(self, gid: Name, branch: Name, method: Name, note: Text = "") -> None:
        """Say that a method is about to be called as a branch, with the `note` of its marker."""

    @rpcfw.method(idempotent=True, raises=[RowLocked, TooLate])
    async def lock(self, gid: Name, branch: Name, rows: Rows, wait_s: Seconds) -> None:
        """Lock rows that a branch will change, all or none, as soon as no other transaction has them.

        They are free again with the commit, or when the branch has undone what it did.
        """

    @rpcfw.idempotent
    async def decide(self, gid: Name, commit: bool) -> Outcome:
        """Ask for a commit or an abort. Returns what it has become, which may be an abort in any case."""
        ...

    @rpcfw.idempotent
    async def outcome(self, gid: Name) -> Outcome:
        """What has become of a transaction, as soon as that is decided. One that has not begun by now never will.

        Ask within the time for which the coordinator remembers transactions: one that it has forgotten looks like one
        that has never begun, and is said to be aborted.
        """
        ...

    @rpcfw.idempotent
    async def status(self, gid: Name, until_over: bool = False) -> Status:
        """How it is doing now, or when it is over."""
        ...

    @rpcfw.idempotent
    async def unfinished(self) -> list[Status]:
        """The transactions that are not over, 1,000 at most, those with troubles first."""
        ...

    @rpcfw.idempotent
    async def resume(self, gid: Name, why: Text = "") -> None:
        """Have branches in trouble try again."""

    @rpcfw.idempotent
    async def abandon(self, gid: Name, why: Annotated[Text, msgspec.Meta(min_length=1)]) -> None:
        """Give up what branches of a decided transaction have not done. The caller sets it right by hand."""

    @rpcfw.idempotent
    async def history(self, gid: Name) -> list[HistoryEntry]:
        """What has happened to a transaction, with what operators did and why; the first 1,000 entries."""
        ...


@rpcfw.service("transactions.Branches")
class Branches(Protocol):
    """What the coordinator calls at each participant. For nobody else: keep outsiders from reaching it."""

    @rpcfw.method(idempotent=True, timeout_s=5.0, raises=[Refused, EpochOver])
    async def act(
        self, gid: Name, branch: Name, method: Name, action: Name, epoch: Epoch | None = None
    ) -> None:
        """Do what a scheme has for this action, for a branch that `method` was called as."""
