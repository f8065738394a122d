"""Paxos with one rule broken, to see whether the tests notice. `MUTANTS` has a way to break each rule.

`python -m tests.sim.paxos.mutants` says after how many random seeds each is found.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

from examples.consensus.paxos import Acceptor, Ballot, Proposer, Vow
from tests.sim.paxos.shuffle import Server, Shuffle


@contextlib.contextmanager
def promise_forgotten() -> Iterator[None]:
    """Make acceptors keep their accepted values but lose their promises on restart."""
    start = Acceptor.__init__

    def forget(acceptor: Acceptor, name: str, vows: Iterable[Vow] = ()) -> None:
        start(acceptor, name, [vow for vow in vows if not isinstance(vow, Ballot)])

    with mock.patch.object(Acceptor, "__init__", forget):
        yield


@contextlib.contextmanager
def reply_before_sync() -> Iterator[None]:
    """Replies do not wait for the disk."""

    def write(server: Server, messages: list[tuple[str, Any]]) -> None:
        server.writes.append((server.acceptor.take_vows(), []))
        server._shuffle.send(messages)

    with mock.patch.object(Server, "_write", write):
        yield


@contextlib.contextmanager
def own_value_first() -> Iterator[None]:
    """A proposer proposes its own value, whatever may have been chosen."""
    with mock.patch.object(Proposer, "may_be_chosen", return_value=None):
        yield


@contextlib.contextmanager
def promises_of_a_minority() -> Iterator[None]:
    """A proposer does not wait for a majority."""
    with mock.patch.object(Proposer, "is_prepared", property(lambda proposer: bool(proposer.promises))):
        yield


MUTANTS: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
    mutant.__name__: mutant
    for mutant in (promise_forgotten, reply_before_sync, own_value_first, promises_of_a_minority)
}


def found_by(mutant: str, seeds: range) -> tuple[int, str] | None:
    """Return the first seed that fails with this rule broken, and its error."""
    with MUTANTS[mutant]():
        for seed in seeds:
            try:
                Shuffle(seed).play()
            except Exception as error:
                return seed, f"{type(error).__name__}: {error}"
    return None


if __name__ == "__main__":
    for name in MUTANTS:
        found = found_by(name, range(500))
        print(f"{name:24} " + (f"seed {found[0]:3}  {found[1]}" if found else "not found"), flush=True)
