"""A server's journal of promises, accepted proposals and chosen values, stored as checksummed lines.

Each line is `CHECKSUM SYNCED RECORD`: a CRC-32 of the rest, the number of bytes synced when it was written, and JSON. A
torn tail after a crash is truncated. If a later line shows that a corrupt line had been synced, data has been lost.
"""

import asyncio
import json
import secrets
import zlib
from collections.abc import Iterable

from examples.consensus.paxos.acceptor import Vow
from examples.consensus.paxos.files import Folder
from examples.consensus.paxos.messages import Ballot, Chosen, Proposal

FORMAT = 1


class JournalDamaged(RuntimeError):
    """Synced data is missing or unreadable. The server must not vote again."""


class Journal:
    """The journal in a directory.

    Attributes:
        id: a random ID, assigned when the journal is created.
        founders: the IDs of all journals in the cluster, or None if the server has not joined it yet.
        vows: the promises and accepted proposals that were read when it was opened.
        chosen: the chosen values that were read when it was opened.
    """

    def __init__(self, folder: Folder, name: str = "paxos.journal") -> None:
        self.id = secrets.token_hex(16)
        self.founders: list[str] | None = None
        self.vows: list[Vow] = []
        self.chosen: list[Chosen] = []
        self._failure: Exception | None = None
        self._lock = asyncio.Lock()
        self._file = folder.open(name)
        self._size = self._read(name, self._file.read())
        self._file.truncate(self._size)
        self._synced = 0
        if not self._size:
            self._append({"format": FORMAT, "id": self.id})
        self._file.fsync()
        folder.fsync_dir()
        self._synced = self._size

    async def save(self, vows: Iterable[Vow]) -> None:
        """Write vows, and wait until they and all earlier ones are synced. Concurrent calls share a sync.

        Raises:
            JournalDamaged: this or an earlier write failed, so the state on disk is unknown.
        """
        for vow in vows:
            if isinstance(vow, Proposal):
                ballot = vow.ballot
                self._append({"accept": [vow.slot, ballot.round, ballot.proposer, vow.value]})
            else:
                self._append({"promise": [vow.round, vow.proposer]})
        size = self._size
        async with self._lock:
            self._check()
            if self._synced < size:
                size = self._size
                try:
                    await asyncio.to_thread(self._file.fsync)
                except OSError as error:
                    self._failure = error
                    self._check()
                self._synced = size

    async def save_founders(self, ids: Iterable[str]) -> None:
        """Write the IDs of all journals in the cluster, and wait until they are synced."""
        self.founders = sorted(ids)
        self._append({"founders": self.founders})
        await self.save([])

    def note(self, chosen: Chosen) -> None:
        """Write a chosen value without syncing. If it is lost, it can be learned again."""
        self._append({"chosen": [chosen.slot, chosen.value]})

    def close(self) -> None:
        """Close the file and release its lock."""
        self._file.close()

    def _check(self) -> None:
        if self._failure is not None:
            raise JournalDamaged(
                f"the disk has failed: {self._failure}; restart the server"
            ) from self._failure

    def _append(self, record: dict[str, object]) -> None:
        self._check()
        line = f"{self._synced} {json.dumps(record)}"
        data = f"{zlib.crc32(line.encode()):08x} {line}\n".encode()
        try:
            self._file.append(data)
        except OSError as error:
            self._failure = error
            self._check()
        self._size += len(data)

    def _read(self, name: str, data: bytes) -> int:
        """Load the records and return the offset at which the valid ones end."""
        end = at = 0
        is_torn = False
        for line in data.splitlines(keepends=True):
            at += len(line)
            found = _parse(line)
            if found is None:
                is_torn = True
            elif not is_torn:
                self._take(name, found[1])
                end = at
            elif found[0] > end:
                raise JournalDamaged(
                    f"{name} is damaged at byte {end}, which was synced: this server has lost its votes"
                )
        return end

    def _take(self, name: str, record: dict[str, list[object]]) -> None:
        match record:
            case {"promise": [int(number), str(proposer)]}:
                self.vows.append(Ballot(number, proposer))
            case {"accept": [int(slot), int(number), str(proposer), str() | None as value]}:
                self.vows.append(Proposal(slot, Ballot(number, proposer), value))
            case {"chosen": [int(slot), str() | None as value]}:
                self.chosen.append(Chosen(slot, value))
            case {"founders": list(ids)}:
                self.founders = [str(each) for each in ids]
            case {"format": int(number), "id": str(own)} if number <= FORMAT:
                self.id = own
            case {"format": int(number)} if number <= FORMAT:
                self.founders = []  # a journal without an ID may vote, and admits no new journal
            case _:
                raise JournalDamaged(f"{name} was written by a newer version: it has {json.dumps(record)}")


def _parse(line: bytes) -> tuple[int, dict[str, list[object]]] | None:
    """Return the synced size and the record in a line, or None if the line is incomplete or corrupt."""
    checksum, _, rest = line.rstrip(b"\n").partition(b" ")
    if not line.endswith(b"\n") or checksum != b"%08x" % zlib.crc32(rest):
        return None
    synced, _, record = rest.partition(b" ")
    return int(synced), json.loads(record)
