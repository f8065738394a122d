"""Durable storage for a server's changes. It reuses the Raft journal's format, checksums and batched syncs."""

import asyncio
from collections.abc import Iterable

import msgspec

from examples.replication.active_active.data import Change
from rpcfw.raft.core import Entry, Ready
from rpcfw.raft.journal import Journal
from rpcfw.storage import Storage

_READER: msgspec.json.Decoder[Change] = msgspec.json.Decoder(Change)


class ChangeStore:
    """A journal of changes. Create it with `open`. After a disk error, all further writes fail."""

    def __init__(self, journal: Journal, count: int) -> None:
        self._journal = journal
        self._count = count

    @classmethod
    async def open(cls, storage: Storage) -> tuple[ChangeStore, list[Change]]:
        """Open the store. Return it together with the changes that it contains."""
        journal, stored = await Journal.open(storage)
        return cls(journal, len(stored.entries)), [
            _READER.decode(entry.data or b"") for entry in stored.entries
        ]

    async def close(self) -> None:
        """Wait for the write in progress and close the store."""
        await self._journal.close()

    def write(self, changes: Iterable[Change] = ()) -> asyncio.Future[None]:
        """Write changes. The future is done when they and all earlier ones are synced."""
        entries = [
            Entry(index, 1, msgspec.json.encode(change))
            for index, change in enumerate(changes, start=self._count + 1)
        ]
        self._count += len(entries)
        return self._journal.write(Ready(None, None, tuple(entries), (), (), (), (), (0, 0)))
