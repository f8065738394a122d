"""The state of a transaction at a participant of three-phase commit, and the service by which participants ask for it.

On disk that is the outcome, or how far each redo record has come. In memory it is whether this process has been there
from the first call on, and who leads: the coordinator, or a participant that could not reach it.
"""

from __future__ import annotations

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
"""How far a transaction is at a participant; "none" where it has no branches."""
DEAD_S = 3.0
"""A server that has not answered for this time is taken for dead. A longer pause counts as a crash."""
COORDINATOR, NOBODY = "", " "
"""Leaders that come before all participants, whose names are their order."""

OUTCOME = ""
"""The name under which the guard has what a transaction has become. No branch has it."""


class PeerReport(msgspec.Struct, frozen=True):
    """What a participant says of a transaction.

    Attributes:
        standing: how far it is there.
        is_operational: the participant has missed nothing since its first call.
    """

    standing: Standing
    is_operational: bool


@rpcfw.service("transactions.Peers")
class Peers(Protocol):
    """What participants ask each other when the coordinator does not answer."""

    @rpcfw.method(idempotent=True, timeout_s=1.0)
    async def ask(self, gid: Name, leader: Name, wanted: Standing = "none") -> PeerReport:
        """How far a transaction is, for a participant that may lead it now, and may want it further than that."""
        ...


class Operational:
    """The transactions in which this process has missed nothing, and who leads those that the coordinator does not.

    A process that was away may not know of a decision that others have made without it.
    """

    def __init__(self) -> None:
        self._gids: set[str] = set()
        self._leaders: dict[str, str] = {}
        self._seen_at = 0.0
        self._has_any = asyncio.Event()

    def __contains__(self, gid: str) -> bool:
        return gid in self._gids

    async def wait(self) -> None:
        """Return as soon as there is one."""
        await self._has_any.wait()

    def add(self, gid: str, served_at: float) -> None:
        """The first call of a transaction was served here, at this time of the event loop."""
        self._seen_at = min(self._seen_at, served_at) if self._gids else served_at
        self._gids.add(gid)
        self._has_any.set()

    def tick(self, now: float) -> None:
        """Call this often while there are any. A process that was paused for long has missed something in each."""
        if now - self._seen_at > DEAD_S / 2:
            self._gids.clear()
            self._has_any.clear()
        self._seen_at = now

    def leader(self, gid: str) -> str:
        """Who leads."""
        return self._leaders.get(gid, COORDINATOR)

    def follow(self, gid: str, leader: str) -> bool:
        """Let somebody lead. Returns False if one that comes later has led already: those before it are dead."""
        if leader < self.leader(gid):
            return False
        self._leaders[gid] = leader
        return True

    def forget(self, gid: str) -> None:
        """The transaction is over here."""
        self._gids.discard(gid)
        if not self._gids:
            self._has_any.clear()
        self._leaders.pop(gid, None)


def outcome(tables: Tables, gid: str) -> Decided | None:
    """What a transaction has become here."""
    found: Decided | None = Guard(tables, gid, OUTCOME).result("outcome")
    return found


def decide(tables: Tables, gid: str, wanted: Decided) -> Decided:
    """Let this be what the transaction becomes here. Returns the other one if that came first."""
    decided: Decided = Guard(tables, gid, OUTCOME).once("outcome", lambda _: wanted)
    return decided


def end(tables: Tables, gid: str, wanted: Decided) -> Decided:
    """Commit or abort all branches that are here. Returns what has become of them."""
    decided = decide(tables, gid, wanted)
    redo.end_all(tables, gid, commit=decided == "committed")
    return decided


def standing(tables: Tables, gid: str) -> Standing:
    """How far a transaction is here. One that is not prepared is aborted: nobody can have committed it."""
    redo.keep(tables, gid)
    known = outcome(tables, gid)
    if known is not None or not branches(tables, gid):
        return known or "none"
    promises = redo.promises(tables, gid)
    if not promises or min(promises) < redo.PREPARED:
        return end(tables, gid, "aborted")
    return "pre_committed" if max(promises) == redo.PRE_COMMITTED else "prepared"
