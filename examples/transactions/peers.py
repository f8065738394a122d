"""A participant's state in three-phase commit, and the service that other participants use to query it.

The outcome and the progress of each redo record are stored on disk. Two things are kept in memory: whether this process
has been running since the transaction's first call, and the current leader. The leader is the coordinator, or a
participant that could not reach it.
"""

import asyncio
from typing import Literal, Protocol

import msgspec

import rpcfw
from examples.transactions import redo
from examples.transactions.contract import Name
from examples.transactions.database import Tables
from examples.transactions.guard import Guard, branches

Decided = Literal["committed", "aborted"]
Standing = Literal["none", "prepared", "pre_committed", "committed", "aborted"]
"""The progress of a transaction on a participant, or "none" if it has no branches there."""
DEAD_S = 3.0
"""A server that does not respond for this long is presumed dead. A longer pause counts as a crash."""
COORDINATOR, NOBODY = "", " "
"""Special leader names. Participants are ordered by name, and these sort before all of them."""

OUTCOME = ""
"""The reserved branch name under which the guard stores a transaction's outcome."""


class PeerReport(msgspec.Struct, frozen=True):
    """A participant's report on a transaction.

    Attributes:
        standing: the transaction's progress on the participant.
        is_operational: whether the participant has run without interruption since the first call.
    """

    standing: Standing
    is_operational: bool


@rpcfw.service("transactions.Peers")
class Peers(Protocol):
    """The service that participants call on each other when the coordinator is unavailable."""

    @rpcfw.method(idempotent=True, timeout_s=1.0)
    async def ask(self, gid: Name, leader: Name, wanted: Standing = "none") -> PeerReport:
        """Report a transaction's progress to a prospective `leader`, advancing it to `wanted` if that is allowed."""
        ...


class Operational:
    """Tracks the transactions during which this process has run without interruption, and their leaders.

    A process that was down or paused may have missed a decision made by the others.
    """

    def __init__(self) -> None:
        self._gids: set[str] = set()
        self._leaders: dict[str, str] = {}
        self._seen_at = 0.0
        self._has_any = asyncio.Event()

    def __contains__(self, gid: str) -> bool:
        return gid in self._gids

    async def wait(self) -> None:
        """Wait until at least one transaction is tracked."""
        await self._has_any.wait()

    def add(self, gid: str, served_at: float) -> None:
        """Track a transaction whose first call was served at event loop time `served_at`."""
        self._seen_at = min(self._seen_at, served_at) if self._gids else served_at
        self._gids.add(gid)
        self._has_any.set()

    def tick(self, now: float) -> None:
        """Detect pauses. Call this frequently while transactions are tracked. A long pause drops all of them."""
        if now - self._seen_at > DEAD_S / 2:
            self._gids.clear()
            self._has_any.clear()
        self._seen_at = now

    def leader(self, gid: str) -> str:
        """Return the leader of a transaction."""
        return self._leaders.get(gid, COORDINATOR)

    def follow(self, gid: str, leader: str) -> bool:
        """Accept a leader. Return False if a later one has already led, because earlier ones are presumed dead."""
        if leader < self.leader(gid):
            return False
        self._leaders[gid] = leader
        return True

    def forget(self, gid: str) -> None:
        """Stop tracking a finished transaction."""
        self._gids.discard(gid)
        if not self._gids:
            self._has_any.clear()
        self._leaders.pop(gid, None)


def outcome(tables: Tables, gid: str) -> Decided | None:
    """Return the local outcome of a transaction, or None if it is undecided."""
    found: Decided | None = Guard(tables, gid, OUTCOME).result("outcome")
    return found


def decide(tables: Tables, gid: str, wanted: Decided) -> Decided:
    """Record `wanted` as the local outcome unless one already exists. Return the recorded outcome."""
    decided: Decided = Guard(tables, gid, OUTCOME).once("outcome", lambda _: wanted)
    return decided


def end(tables: Tables, gid: str, wanted: Decided) -> Decided:
    """Commit or abort all local branches, and return the outcome."""
    decided = decide(tables, gid, wanted)
    redo.end_all(tables, gid, commit=decided == "committed")
    return decided


def standing(tables: Tables, gid: str) -> Standing:
    """Return a transaction's local progress. Abort it if it is not prepared, since it cannot have committed."""
    redo.keep(tables, gid)
    known = outcome(tables, gid)
    if known is not None or not branches(tables, gid):
        return known or "none"
    promises = redo.promises(tables, gid)
    if not promises or min(promises) < redo.PREPARED:
        return end(tables, gid, "aborted")
    return "pre_committed" if max(promises) == redo.PRE_COMMITTED else "prepared"
