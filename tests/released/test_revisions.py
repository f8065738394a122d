"""Today's replicated services compare the checksums that a release stored for values whose encoding has changed."""

from __future__ import annotations

import shutil
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import rpcfw
import rpcfw.raft
from rpcfw.storage import FileStorage
from tests.released.releases import RELEASES
from tests.released.revisions import Employee, Payroll


class OtherNumber(Payroll):
    async def rate(self) -> float:
        return Decimal("2.5")


class OtherModel(Payroll):
    async def hire(self) -> Employee:
        return Employee(name="Bob", salary=50)


class OtherUntypedResult(Payroll):
    async def find(self) -> Any:
        return {"manager": Employee(name="Bob", salary=50)}


class OtherState(Payroll):
    async def note(self) -> None:
        self.notes["manager"] = "Bob"


@pytest.fixture(
    params=[path for release in RELEASES for path in release.glob("stored/revisions")],
    ids=lambda path: path.parts[-3],
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a writable copy of a release's files."""
    return shutil.copytree(request.param, tmp_path / "stored")


async def test_the_same_commands_replay(stored: Path) -> None:
    async with FileStorage(stored) as storage:
        assert b"Ada" in await rpcfw.raft.salvage(storage, Payroll)


@pytest.mark.parametrize("changed", [OtherNumber, OtherModel, OtherUntypedResult, OtherState])
async def test_a_replay_with_another_value_is_detected(stored: Path, changed: type) -> None:
    service = rpcfw.raft.replicated(rpcfw.service("shop.Payroll")(type("Changed", (changed,), {})))
    async with FileStorage(stored) as storage:
        with pytest.raises(rpcfw.raft.Diverged):
            await rpcfw.raft.salvage(storage, service)
