"""Today's `rpcfw.transactions` finishes the sagas and delivers the messages that a release left in its tables."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

from rpcfw import transactions as tx
from tests.released.releases import RELEASES
from tests.released.sagas import Sale, Shop
from tests.released.state import query, until

COMPLETED = ["book 7", "ship Bonn"]
UNDONE = ["release 7", "refund 325", "put back 1 tea free ['coupon', 'sku'] Decimal('3.25') acme"]


@pytest.fixture(
    params=[release for release in RELEASES if (release / "stored" / "sagas.sql").exists()],
    ids=lambda release: release.name,
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a SQLite file with a release's tables."""
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript((request.param / "stored" / "sagas.sql").read_text())
    return tmp_path / "shop.db"


def effects(database: Path, id: str) -> list[str]:
    return [
        effect
        for (effect,) in query(database, f"SELECT effect FROM effects WHERE id = '{id}' ORDER BY rowid")
    ]


@pytest.mark.slow_cases
async def test_unfinished_sagas_are_completed_or_undone(database: Path) -> None:
    shop = Shop(database)
    outcomes = {"finished": "committed", "committed": "committed", "aborted": "aborted", "open": "aborted"}
    assert [len(effects(database, id)) for id in outcomes] == [len(COMPLETED), 0, 0, 0]
    async with asyncio.timeout(60), shop.serve():
        for id, outcome in outcomes.items():
            status = await shop.transactions.wait(id)
            assert (status.outcome, status.is_finished, status.error) == (outcome, True, "")
        with pytest.raises(tx.AlreadyStarted):
            async with shop.order("finished"):
                pass
        async with shop.order("new"):
            pass
        await shop.transactions.wait("new")
    assert [effects(database, id) for id in (*outcomes, "new")] == [
        COMPLETED,
        COMPLETED,
        UNDONE,
        UNDONE,
        COMPLETED,
    ]


@pytest.mark.slow_cases
async def test_waiting_messages_are_delivered_in_order_and_applied_once(database: Path) -> None:
    shop, ids = (
        Shop(database),
        [id for (id,) in query(database, "SELECT id FROM rpcfw_outbox ORDER BY number")],
    )
    assert sorted(effects(database, "inbox")) == ["1", "4"]  # the second sink failed for these
    async with shop.serve():
        await until(lambda: len(dict(shop.published)) == len(ids))
    published = dict(shop.published)
    assert published == {id: Sale(number) for number, id in enumerate(ids, 1)}
    assert [sale.number for sale in published.values() if sale.number != 4] == [1, 2, 3]  # these share a key
    assert sorted(effects(database, "inbox")) == ["1", "2", "3", "4"]
