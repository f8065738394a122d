"""A server's log and epoch on its disk. Format, checksums and shared syncs are those of Raft's journal."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable

from examples.replication.master_slave.log import Log
from examples.replication.master_slave.messages import Change, Position
from rpcfw.raft.core import Entry, HardState, Ready
from rpcfw.raft.journal import Journal
from rpcfw.storage import Storage


class LogStore:
    """Make it with `open`. After an error of the disk it writes nothing more."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    @classmethod
    async def open(cls, storage: Storage) -> tuple[LogStore, Log, int]:
        """Gives the log and the latest epoch that were written, too."""
        journal, stored = await Journal.open(storage)
        return cls(journal), Log(_read(entry) for entry in stored.entries), stored.hard_state.term

    async def close(self) -> None:
        """Let the write that is under way end."""
        await self._journal.close()

    def write(self, changes: Iterable[Change]) -> asyncio.Future[None]:
        """Write changes, in place of all that the log has from the first one on.

        The future is done when they are synced. Writes take place in the order of the calls; those that come during a
        sync share the next one.
        """
        return self._write(None, tuple(_entry(change) for change in changes))

    def write_epoch(self, epoch: int) -> asyncio.Future[None]:
        """The same for the epoch."""
        return self._write(HardState(epoch), ())

    def _write(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> asyncio.Future[None]:
        return self._journal.write(Ready(hard_state, None, entries, (), (), (), (), (0, 0)))


def _entry(change: Change) -> Entry:
    data = None if change.key is None else json.dumps([change.key, change.value]).encode()
    return Entry(change.position.index, change.position.epoch, data)


def _read(entry: Entry) -> Change:
    key, value = (None, None) if entry.data is None else json.loads(entry.data)
    return Change(Position(entry.term, entry.index), key, value)
