"""Today's replicated services use the private attributes, field lists and retained corrections of a release."""

from __future__ import annotations

import dataclasses
import shutil
from pathlib import Path

import pytest

import rpcfw
import rpcfw.raft
from rpcfw.storage import FileStorage
from tests.released import lending
from tests.released.archive import member
from tests.released.lending import EarlierLending, Lending
from tests.released.releases import RELEASES


@dataclasses.dataclass
class Loan:
    """The recorded class, after its field `days` has been renamed."""

    title: str
    reader: str
    term_days: int = 14


@rpcfw.raft.replicated
@rpcfw.service("shop.Lending")
class RenamedField(Lending):
    last_loan: tuple[int, Loan] | None = None


@rpcfw.raft.replicated
@rpcfw.service("shop.Lending")
class RenamedArgumentField(Lending):
    async def lend(self, loan: Loan) -> None:
        self.last_loan = 2, lending.Loan(loan.title, loan.reader, loan.term_days)


@pytest.fixture(
    params=[path for release in RELEASES for path in release.glob("stored/lending")],
    ids=lambda path: path.parts[-3],
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a writable copy of a release's files."""
    return shutil.copytree(request.param, tmp_path / "stored")


async def test_a_replay_continues_from_the_private_values_and_denies_metadata(
    stored: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with member(stored / "crashed", Lending) as client:
        assert await client.stub(Lending).contents() == {
            "books": [["Persuasion", [], "Decimal('0')"], ["Emma", ["ada", "bob"], "Decimal('1.00')"]],
            "is_sequel_shared": True,
            "first_loan": "Loan(title='Emma', reader='ada', days=7)",
            "last_loan": "(2, Loan(title='Emma', reader='bob', days=21))",
            "branches": ["started"],
        }
    assert "has no call metadata" in caplog.text


async def test_a_returning_attribute_shares_its_book_at_the_new_position(stored: Path) -> None:
    async with member(stored / "stopped", EarlierLending) as client:
        earlier = client.stub(EarlierLending)
        assert await earlier.featured_positions() == [1]
        assert (await earlier.contents())["books"][1] == ["Emma", ["ada"], "Decimal('0.50')"]


async def test_a_renamed_field_is_not_replaced_with_its_default(stored: Path) -> None:
    with pytest.raises(ValueError, match=r"\bdays\b"):
        async with member(stored / "stopped", RenamedField):
            pass


async def test_a_logged_command_with_a_renamed_field_is_not_replayed(stored: Path) -> None:
    async with FileStorage(stored / "crashed") as storage:
        with pytest.raises(rpcfw.raft.UnknownCommand, match=r"\bdays\b"):
            await rpcfw.raft.salvage(storage, RenamedArgumentField)
