"""Durable storage for a server's log and epoch. It reuses the Raft journal's format, checksums and batched syncs."""

import asyncio
import json
from collections.abc import Iterable

from examples.replication.master_slave.log import Log
from examples.replication.master_slave.messages import Change, Position
from rpcfw.raft.core import Entry, HardState, Ready
from rpcfw.raft.journal import Journal
from rpcfw.storage import Storage


class LogStore:
    """A journal of changes and epochs. Create it with `open`. After a disk error, all further writes fail."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    @classmethod
    async def open(cls, storage: Storage) -> tuple[LogStore, Log, int]:
        """Open the store. Return it together with the stored log and the latest epoch."""
        journal, stored = await Journal.open(storage)
        return cls(journal), Log(_read(entry) for entry in stored.entries), stored.hard_state.term

    async def close(self) -> None:
        """Wait for the write in progress and close the store."""
        await self._journal.close()

    def write(self, changes: Iterable[Change]) -> asyncio.Future[None]:
        """Write changes, replacing the stored log from the first change onwards.

        The future resolves when they are synced. Writes happen in call order, and those made during a sync share the
        next one.
        """
        return self._write(None, tuple(_entry(change) for change in changes))

    def write_epoch(self, epoch: int) -> asyncio.Future[None]:
        """Write the epoch. The future resolves when it is synced."""
        return self._write(HardState(epoch), ())

    def _write(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> asyncio.Future[None]:
        return self._journal.write(Ready(hard_state, None, entries, (), (), (), (), (0, 0)))


def _entry(change: Change) -> Entry:
    data = None if change.key is None else json.dumps([change.key, change.value]).encode()
    return Entry(change.position.index, change.position.epoch, data)


def _read(entry: Entry) -> Change:
    key, value = (None, None) if entry.data is None else json.loads(entry.data)
    return Change(Position(entry.term, entry.index), key, value)
