"""Today's replicated services continue from the folders and the backup of a release."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rpcfw._cli.main import app
from tests.released.releases import RELEASES
from tests.released.replicated import Seats, book, cluster
from tests.released.state import SOLE_VOTER


@pytest.fixture(
    params=[release for release in RELEASES if (release / "stored" / "replicated").exists()],
    ids=lambda release: release.name,
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a writable copy of a release's files."""
    return shutil.copytree(request.param / "stored" / "replicated", tmp_path / "stored")


async def assert_continues(seats: Seats, stored: Path) -> None:
    assert await seats.describe() == json.loads((stored / "tickets.json").read_text())
    # Retries get the stored outcomes. In a folder, two are in the snapshot and two in the log.
    retries = {"ada": 1, "bob": 1, "ida": 3, "max": 3}
    if b":digest=" not in (stored / "backup").read_bytes():  # 0.3.0 stored no digests, so any seat matches
        retries = dict.fromkeys(retries, 9)
    assert [await book(seats, key, seat) for key, seat in retries.items()] == [1, "taken", 4, "taken"]
    assert await book(seats, "new", 9) == 6


@pytest.mark.slow
async def test_members_continue_from_their_folders(stored: Path) -> None:
    async with cluster(stored) as (seats, _):
        await assert_continues(seats, stored)


async def test_a_backup_is_restored(stored: Path, tmp_path: Path) -> None:
    command = [
        "raft",
        "restore",
        str(stored / "backup"),
        "--data",
        str(tmp_path / "member-1"),
        "--peers",
        SOLE_VOTER,
    ]
    result = await asyncio.to_thread(CliRunner().invoke, app, command)
    assert result.exit_code == 0, result.output
    async with cluster(tmp_path, [SOLE_VOTER]) as (seats, _):
        await assert_continues(seats, stored)
