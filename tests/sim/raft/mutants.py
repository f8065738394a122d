"""Raft with one rule broken, to see whether the tests notice. `MUTANTS` has a way to break each rule.

`python -m tests.sim.raft.mutants` says after how many random seeds each is found; some need a written scenario.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from examples.consensus.replay.disk import Disk
from rpcfw.raft.core import HardState, ReadIndex, Stored
from rpcfw.raft.core.election import Election
from rpcfw.raft.core.following import Following
from rpcfw.raft.core.leadership import Leadership
from rpcfw.raft.core.node import Node
from rpcfw.raft.core.replica import Replica
from tests.sim.raft import faults
from tests.sim.raft.scenario import play
from tests.sim.raft.shuffle import Shuffle


@contextlib.contextmanager
def vote_not_persisted() -> Iterator[None]:
    """Make nodes lose their vote on restart."""
    stored = Disk.stored

    def without_vote(disk: Disk) -> Stored:
        found = stored(disk)
        return Stored(HardState(found.hard_state.term), found.snapshot, found.entries)

    with mock.patch.object(Disk, "stored", without_vote):
        yield


@contextlib.contextmanager
def truncation_without_conflict() -> Iterator[None]:
    """Truncate the log on every append, even if its entries match."""

    def extend(following: Following, entries: tuple[Any, ...]) -> None:
        replica = following._replica
        new = [entry for entry in entries if entry.index > replica.commit]
        if new:
            if new[0].index <= replica.log.last_index:
                replica.log.truncate(new[0].index)
            replica.log.extend(new)

    with mock.patch.object(Following, "_extend", extend):
        yield


@contextlib.contextmanager
def old_term_by_counting() -> Iterator[None]:
    """An entry of an earlier term counts as committed as soon as a majority has it."""
    advance = Leadership.advance_commit

    def count(leadership: Leadership) -> None:
        replica = leadership._replica
        leadership.progress[replica.id].match = replica.log.synced
        index = leadership._reached({peer: progress.match for peer, progress in leadership.progress.items()})
        if index > replica.commit:
            replica.commit_to(index)
            leadership._complete_change()
        advance(leadership)

    with mock.patch.object(Leadership, "advance_commit", count):
        yield


@contextlib.contextmanager
def local_reads() -> Iterator[None]:
    """A leader answers reads without asking whether it still leads."""

    def read(leadership: Leadership, ticket: int) -> None:
        leadership._replica.reads.append(ReadIndex(ticket, leadership._replica.commit))

    with mock.patch.object(Leadership, "read", read):
        yield


@contextlib.contextmanager
def reads_before_the_no_op() -> Iterator[None]:
    """A new leader answers reads before it knows how much is committed."""
    with mock.patch.object(Leadership, "_knows_commit", True):
        yield


@contextlib.contextmanager
def lease_beyond_the_drift_bound() -> Iterator[None]:
    """Clocks are further apart than the lease allows for."""
    with mock.patch.object(faults, "CLOCK_RATIO", 4.0):
        yield


@contextlib.contextmanager
def lease_despite_a_transfer() -> Iterator[None]:
    """A leader trusts its lease although it has asked another node to take over."""
    ask = Leadership._ask

    def forget(leadership: Leadership, successor: str) -> None:
        ask(leadership, successor)
        leadership._may_be_replaced = False

    with mock.patch.object(Leadership, "_ask", forget):
        yield


@contextlib.contextmanager
def restart_breaks_the_promise() -> Iterator[None]:
    """A restarted node elects a new leader although it has just heard the old one, which has a lease."""
    start = Node.__init__

    def forget(node: Node, *args: Any, **named: Any) -> None:
        start(node, *args, **named)
        node._silence = node._replica.options.election_ticks

    with mock.patch.object(Node, "__init__", forget):
        yield


@contextlib.contextmanager
def ack_before_sync() -> Iterator[None]:
    """Make nodes acknowledge entries before syncing them."""

    def send(replica: Replica, to: str, message: Any, vouches_for: int = 0) -> None:
        replica.messages.append((to, message))

    with mock.patch.object(Replica, "send", send):
        yield


@contextlib.contextmanager
def recovering_voters_confirm() -> Iterator[None]:
    """Count a voter towards the majority even if it may have lost its disk."""

    def reached(leadership: Leadership, values: dict[str, int]) -> int:
        return leadership._replica.log.configuration.reached(values)

    with mock.patch.object(Leadership, "_reached", reached):
        yield


@contextlib.contextmanager
def recovering_voters_vote() -> Iterator[None]:
    """Count a recovering voter's vote like any other."""
    count = Election.count

    def count_all(election: Election, voter: str, granted: bool, recovery: int) -> None:
        count(election, voter, granted, recovery=0)

    with mock.patch.object(Election, "count", count_all):
        yield


@contextlib.contextmanager
def restart_ends_the_recovery() -> Iterator[None]:
    """Clear a node's recovering state on restart."""
    stored = Disk.stored

    def whole(disk: Disk) -> Stored:
        found = stored(disk)
        return Stored(HardState(found.hard_state.term, found.hard_state.vote), found.snapshot, found.entries)

    with mock.patch.object(Disk, "stored", whole):
        yield


MUTANTS: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
    mutant.__name__: mutant
    for mutant in (
        vote_not_persisted,
        truncation_without_conflict,
        old_term_by_counting,
        local_reads,
        reads_before_the_no_op,
        lease_beyond_the_drift_bound,
        lease_despite_a_transfer,
        restart_breaks_the_promise,
        ack_before_sync,
        recovering_voters_confirm,
        recovering_voters_vote,
        restart_ends_the_recovery,
    )
}


def found_by(mutant: str, seeds: range) -> tuple[int, str] | None:
    """Return the first seed that fails with this rule broken, and its error."""
    with MUTANTS[mutant]():
        for seed in seeds:
            try:
                Shuffle(seed).play()
                play(seed)
            except Exception as error:
                return seed, f"{type(error).__name__}: {error}".partition("\n")[0]
    return None


def main(arguments: list[str]) -> None:
    """Print how soon each is found."""
    for mutant in arguments or MUTANTS:
        found = found_by(mutant, range(200))
        print(f"{mutant:30} " + (f"seed {found[0]:3}  {found[1]}" if found else "not found"), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
