"""Today's `rpcfw.transactions` uses the destinations, traces, senders, types and parked messages of a release."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

import rpcfw
from tests.released.billing import TRACE_ID, Application, EarlierIssued, Issued, change_outbox
from tests.released.invoices import describe, invoice, received
from tests.released.releases import RELEASES
from tests.released.state import query, until


@pytest.fixture(
    params=[release for release in RELEASES if (release / "stored" / "billing.sql").exists()],
    ids=lambda release: release.name,
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a SQLite file with a release's tables."""
    with contextlib.closing(sqlite3.connect(tmp_path / "billing.db")) as connection:
        connection.executescript((request.param / "stored" / "billing.sql").read_text())
    return tmp_path / "billing.db"


def mail(channel: str) -> tuple[str, str, int]:
    return "mail", describe(Issued(invoice(), channel)), TRACE_ID


async def test_a_saga_is_undone_in_its_trace_with_the_exact_values(database: Path) -> None:
    app = Application(database)
    async with asyncio.timeout(60), app.server:
        status = await app.transactions.wait("open")
    assert (status.outcome, status.is_finished, status.error) == ("aborted", True, "")
    result = invoice("1.10")
    assert app.service.effects == [
        ("refund", 325, None),
        ("void", describe(received()), describe(result)),
    ]
    assert app.follow_up_traces == {TRACE_ID}


async def test_a_step_is_not_undone_in_another_database(database: Path) -> None:
    query(database, "DELETE FROM rpcfw_instances WHERE id = 'database'")
    app, errors = Application(database), "SELECT error FROM rpcfw_transactions WHERE error <> ''"
    async with app.server:
        await until(lambda: query(database, errors) or app.service.effects)
    assert app.service.effects == []


@pytest.mark.slow
async def test_a_message_skips_its_finished_sink_and_a_parked_one_waits(database: Path) -> None:
    app = Application(database)
    async with app.server:
        await app.transactions.wait_idle(60)
    assert app.delivered == [mail("waiting")]


@pytest.mark.slow
async def test_a_parked_message_can_be_retried(database: Path) -> None:
    ((parked,),) = query(database, "SELECT id FROM rpcfw_outbox WHERE application <> 'billing'")
    await change_outbox(database, "retry", parked)
    app = Application(database)
    async with app.server:
        await app.transactions.wait_idle(60)
    assert sorted(app.delivered) == [mail("parked"), mail("waiting")]


@pytest.mark.slow
async def test_a_message_waits_after_a_rollback_to_a_type_without_its_field(database: Path) -> None:
    app, errors = (
        Application(database, EarlierIssued),
        "SELECT * FROM rpcfw_outbox WHERE error LIKE '%channel%'",
    )
    async with app.server:
        await until(lambda: query(database, errors) or app.delivered)
    assert app.delivered == []


@pytest.mark.parametrize("database", [RELEASES[3]], ids=lambda release: release.name, indirect=True)
async def test_a_record_without_a_digest_accepts_other_arguments(database: Path) -> None:
    app = Application(database)
    async with app.server:
        assert await app.complain("ada", "again") == "LATE"


async def test_received_messages_are_recognized_and_belong_to_their_sender(database: Path) -> None:
    app = Application(database)
    async with app.server:
        assert await app.complain("ada", "late") == "LATE"
        with pytest.raises(rpcfw.RpcError) as rejected:
            await app.complain("bob", "late")
        assert rejected.value.code is rpcfw.Code.ALREADY_EXISTS
        async with app.transactions.begin() as db:
            for id in (b"from a broker", "from a broker"):
                assert not await app.transactions.is_new(db, id, consumer="reports")
