"""A replicated service whose files have checksums, callers, argument digests and the notes of a snapshot.

`python -m tests.released.archive FOLDER` records them with the imported rpcfw. `test_archive.py` restarts from them.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import sys
import tempfile
import zoneinfo
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import pydantic

import rpcfw
import rpcfw.raft
from rpcfw.auth import BearerToken, Login, StaticTokens
from rpcfw.storage import FileStorage
from tests.released.invoices import Invoice, describe, invoice
from tests.released.state import SOLE_VOTER, copy_files

TOTALS = {"in the backup": "1.10", "in the log": "2.20", "only acknowledged": "3.30"}
"""The total of each recorded invoice, by its idempotency key."""
ADA = rpcfw.Principal("ada", {"clerk", "raft-admin"}, {"tenant": "acme"})
Shelf = Annotated[str, pydantic.AfterValidator(lambda shelf: shelf + "+")]
"""Its validator must run only once, so the log and the snapshot have a correction for each value."""


@rpcfw.raft.replicated(shared_keys=True)
@rpcfw.service("shop.Archive")
class Archive:
    """Decoding alone would separate `first` from `invoices[0]`, and lose the zone of each time in `filed_at`."""

    invoices: list[Invoice]
    first: Invoice | None = None
    filed_at: list[datetime.datetime]
    shelves: list[Shelf]
    callers: list[str]

    async def file(self, invoice: Invoice, shelf: Shelf) -> Invoice:
        return self._add(invoice, shelf)

    def _add(self, invoice: Invoice, shelf: str) -> Invoice:
        caller = rpcfw.current_call().principal
        self.invoices.append(invoice)
        self.shelves.append(shelf)
        self.first = self.invoices[0]
        self.filed_at.append(invoice.issued_at.astimezone(zoneinfo.ZoneInfo("Europe/Berlin")))
        self.callers.append(f"{caller.name} {sorted(caller.roles)} {caller.claims['tenant']}")
        return invoice

    @rpcfw.raft.reads
    async def contents(self) -> dict[str, Any]:
        return {
            "invoices": [describe(one) for one in self.invoices],
            "is_shared": self.first is self.invoices[0],
            "zones": [str(one.tzinfo) for one in self.filed_at],
            "shelves": self.shelves,
            "callers": self.callers,
        }


@rpcfw.raft.replicated(shared_keys=True)
@rpcfw.service("shop.Archive")
class EarlierArchive(Archive):
    """Has an attribute that `Archive` lacks, and therefore keeps for a rollback."""

    motto: str = ""

    async def set_motto(self, motto: str) -> str:
        previous, self.motto = self.motto, motto
        return previous


@contextlib.asynccontextmanager
async def member(folder: Path, service: type = Archive) -> AsyncIterator[rpcfw.Client]:
    """Run a cluster of one member, and yield a client that is authenticated as `ADA`."""
    login = Login(StaticTokens({"token-of-ada": ADA}))
    async with (
        rpcfw.raft.serve(
            service, SOLE_VOTER, data=folder, middleware=[login], listen="tcp://127.0.0.1:0"
        ) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken("token-of-ada")], timeout_s=60) as client,
    ):
        yield client


async def file(client: rpcfw.Client, key: str, total: str) -> Invoice:
    """File an invoice with an idempotency key."""
    return await rpcfw.with_options(client.stub(Archive), metadata={":key": key}).file(invoice(total), "a")


async def restore(folder: Path, backup: bytes) -> None:
    """Create a member's folder from a backup."""
    async with FileStorage(folder) as storage:
        await rpcfw.raft.restore(storage, backup, [SOLE_VOTER])


async def record(work: Path, target: Path) -> None:
    """Record a backup, a folder that was just restored from it, and that folder after two commands and a crash."""
    first, second, third = TOTALS.items()
    async with member(work / "earlier", EarlierArchive) as client:
        await client.stub(EarlierArchive).set_motto("keep it")
        await file(client, *first)
    async with member(work / "earlier") as client:
        backup = b"".join([part async for part in client.stub(rpcfw.raft.Admin).backup()])
    await restore(work / "member", backup)
    copy_files(work / "member", target / "restored")
    (target / "backup").write_bytes(backup)
    async with member(work / "member") as client:
        await file(client, *second)
        await asyncio.sleep(1)  # the leader logs checksums and compares the state in the background
        await file(client, *third)
        copy_files(work / "member", target / "crashed")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(record(Path(name), Path(sys.argv[1], "archive")))
