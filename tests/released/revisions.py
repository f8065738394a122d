"""A replicated service whose log has the note `:r`, and checksums with the tags of `encoding 2`.

`python -m tests.released.revisions FOLDER` records its folder with the imported rpcfw. `test_revisions.py` replays it.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from decimal import Decimal
from pathlib import Path
from typing import Any

import pydantic

import rpcfw
import rpcfw.raft
from tests.released.archive import member
from tests.released.state import copy_files, until


class Employee(pydantic.BaseModel):
    name: str
    salary: int = pydantic.Field(default=0, exclude=True)


@rpcfw.raft.replicated
@rpcfw.service("shop.Payroll")
class Payroll:
    """Members do not compare these results or `notes` with 0.6.0 and earlier, but do with later releases."""

    notes: dict[str, Any]

    async def rate(self) -> float:
        return Decimal("1.5")

    async def hire(self) -> Employee:
        return Employee(name="Ada", salary=50)

    async def find(self) -> Any:
        return {"manager": Employee(name="Ada", salary=50)}

    async def note(self) -> None:
        self.notes["manager"] = "Ada"


async def record(work: Path, target: Path) -> None:
    """Record a member's folder whose log has every command and a comparison of the state."""
    async with member(work, Payroll) as client:
        payroll = client.stub(Payroll)
        await payroll.rate()  # the first command triggers a snapshot, which must not cover the others
        await until(lambda: any(work.glob("state-*")))
        for command in (payroll.rate, payroll.hire, payroll.find, payroll.note):
            await command()
        await asyncio.sleep(1)  # the leader logs checksums and compares the state in the background
        copy_files(work, target)


if __name__ == "__main__":
    from tests.released import revisions  # the tests import the classes from this module, not from `__main__`

    with tempfile.TemporaryDirectory() as name:
        asyncio.run(revisions.record(Path(name), Path(sys.argv[1], "revisions")))
