"""A Raft member starts from an earlier version's data: `raft1` has a journal and a state with sessions.

Never regenerate these files. Add a folder for each new format.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from rpcfw.raft import Sessions
from rpcfw.raft.core import Configuration, Entry, HardState, Snapshot
from rpcfw.raft.journal import Journal
from rpcfw.storage import FileStorage

VOTERS = ("tcp://10.0.0.1:7000", "tcp://10.0.0.2:7000", "tcp://10.0.0.3:7000")


class Letters:
    """Counts them."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> int:
        self.count += len(command)
        return self.count

    def save(self) -> bytes:
        return b"%d" % self.count

    def load(self, state: bytes) -> None:
        self.count = int(state)


async def test_a_journal_of_format_1_opens(tmp_path: Path) -> None:
    shutil.copytree(Path(__file__).parent / "raft1", tmp_path / "n1")
    async with FileStorage(tmp_path / "n1") as storage:
        journal, stored = await Journal.open(storage)
        state = await journal.load_state(stored.snapshot)
    assert stored.hard_state == HardState(3, VOTERS[1])
    assert stored.snapshot == Snapshot(3, 1, Configuration(VOTERS))
    assert stored.entries[-3:] == (
        Entry(4, 2),
        Entry(5, 3, b"coffee"),
        Entry(6, 3, configuration=Configuration(VOTERS[:2], (), VOTERS[2:])),
    )
    letters = Letters()
    sessions = Sessions(letters)
    assert state is not None
    sessions.load(state)
    assert [sessions.apply(Sessions.once(1, number, b"tea")) for number in (1, 1, 2)] == [3, 3, 6]


def test_sessions_of_a_newer_format_are_rejected() -> None:
    state = Sessions(Letters()).save()
    with pytest.raises(
        ValueError, match="unsupported session format 2: the data was written by a newer version of rpcfw"
    ):
        Sessions(Letters()).load(state[:1] + b"\2" + state[2:])
