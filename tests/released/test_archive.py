"""Today's replicated services use the checksums, callers, digests and snapshot notes that a release stored."""

from __future__ import annotations

import dataclasses
import json
import shutil
from decimal import Decimal
from pathlib import Path

import pytest

import rpcfw
import rpcfw.raft
from rpcfw.storage import FileStorage
from tests.released.archive import TOTALS, Archive, EarlierArchive, Shelf, file, member, restore
from tests.released.invoices import Invoice, describe, received
from tests.released.releases import RELEASES


@pytest.fixture(
    params=[release for release in RELEASES if (release / "stored" / "archive").exists()],
    ids=lambda release: release.name,
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a writable copy of a release's files."""
    return shutil.copytree(request.param / "stored" / "archive", tmp_path / "stored")


@pytest.mark.slow_cases
@pytest.mark.parametrize(("folder", "count"), [("restored", 1), ("crashed", 3)])
async def test_a_member_has_the_exact_state_and_the_keys(stored: Path, folder: str, count: int) -> None:
    totals = dict([*TOTALS.items()][:count])
    async with member(stored / folder) as client:
        for key, total in totals.items():
            assert (await file(client, key, total)).total == Decimal(total)
            with pytest.raises(rpcfw.RpcError, match="other arguments"):
                await file(client, key, "9")
        assert await client.stub(Archive).contents() == {
            "invoices": [describe(received(total)) for total in totals.values()],
            "is_shared": True,
            "zones": ["Europe/Berlin"] * count,
            "shelves": ["a+"] * count,
            "callers": ["ada ['clerk', 'raft-admin'] acme"] * count,
        }


async def test_a_rollback_finds_the_removed_attribute(stored: Path) -> None:
    async with member(stored / "restored", EarlierArchive) as client:
        assert await client.stub(EarlierArchive).set_motto("") == "keep it"


@pytest.mark.slow
async def test_the_cluster_id_names_the_backup_as_a_member_that_is_restored_today_does(stored: Path) -> None:
    await restore(stored / "today", (stored / "backup").read_bytes())
    digest = (stored / "restored" / "backup-digest").read_text()
    for folder in (stored / "restored", stored / "today"):
        async with member(folder) as client:
            await client.stub(Archive).contents()
        assert json.loads((folder / "identity.json").read_text())["cluster"].endswith(f"-from-{digest}")


@pytest.mark.parametrize("key", ["in the log", "only acknowledged"])
async def test_a_replay_with_another_result_is_detected(stored: Path, key: str) -> None:
    @rpcfw.raft.replicated
    @rpcfw.service("shop.Archive")
    class Changed(Archive):
        async def file(self, invoice: Invoice, shelf: Shelf) -> Invoice:
            self._add(invoice, shelf)
            return dataclasses.replace(invoice, code="b") if str(invoice.total) == TOTALS[key] else invoice

    async with FileStorage(stored / "crashed") as storage:
        await rpcfw.raft.salvage(storage, Archive)
        with pytest.raises(rpcfw.raft.Diverged):
            await rpcfw.raft.salvage(storage, Changed)


async def test_a_journal_without_its_acknowledged_end_is_rejected(stored: Path) -> None:
    journal = max((stored / "crashed").glob("log-*"))
    content = journal.read_bytes()
    journal.write_bytes(content[: content.rindex(b"3.30")])
    with pytest.raises(rpcfw.raft.JournalDamaged):
        async with member(stored / "crashed"):
            pass
