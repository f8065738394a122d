"""While its store is unavailable, today's server starts from the local copies that a release saved."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

import rpcfw
from tests.released.copies import DOCUMENT, running
from tests.released.releases import RELEASES

STORED = [path for release in RELEASES for path in release.glob("stored/copies")]


@pytest.mark.parametrize("stored", STORED, ids=lambda path: path.parts[-3])
async def test_settings_and_rules_come_from_the_copies(stored: Path, tmp_path: Path) -> None:
    shutil.copytree(stored, tmp_path / "copies")
    async with running(tmp_path, store_port=None) as (settings, stock):
        values = str(settings.fee), settings.opens_at.isoformat(), settings.password.get_secret_value()
        assert values == (DOCUMENT["fee"], DOCUMENT["opens_at"], DOCUMENT["password"])
        outcomes = await asyncio.gather(*(stock.audit() for _ in range(3)), return_exceptions=True)
        assert [error.code for error in outcomes if error] == [rpcfw.Code.RESOURCE_EXHAUSTED]
