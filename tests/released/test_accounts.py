"""Today's `rpcfw.transactions` uses the methods, digests, tenants and union members that a release stored."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import sqlite3
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._methods import UNDO
from tests.released import accounts
from tests.released.accounts import Application, Booking, Withdrawal
from tests.released.releases import RELEASES
from tests.released.sagas import SESSION
from tests.released.state import query, until

ERRORS = "SELECT error FROM rpcfw_transactions WHERE error <> ''"


@dataclasses.dataclass
class Transfer:
    """The recorded class, after its field `memo` has been renamed."""

    cents: int
    reference: str = ""


@rpcfw.service("bank.Accounts")
class NextAccounts:
    """Has the renamed field, another step, and a new parameter of the inbox method."""

    def __init__(self) -> None:
        self.effects: list[object] = []

    @tx.step()
    async def debit(self, transfer: Transfer, db: AsyncSession = SESSION) -> None:
        pass

    @tx.compensate(debit)
    async def refund(self, transfer: Transfer, db: AsyncSession = SESSION) -> None:
        self.effects.append(transfer)

    @tx.step()
    async def credit(self, db: AsyncSession = SESSION) -> None:
        pass

    @tx.compensate(credit)
    async def reclaim(self, db: AsyncSession = SESSION) -> None:
        self.effects.append("reclaim")

    @tx.inbox()
    async def notify(self, text: str, is_urgent: bool = False, db: AsyncSession = SESSION) -> str:
        return "processed again"


@pytest.fixture(
    params=[path for release in RELEASES for path in release.glob("stored/accounts.sql")],
    ids=lambda path: path.parts[-3],
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a SQLite file with a release's tables."""
    with contextlib.closing(sqlite3.connect(tmp_path / "accounts.db")) as connection:
        connection.executescript(request.param.read_text())
    return tmp_path / "accounts.db"


async def test_the_saga_is_undone_and_the_message_keeps_its_member(database: Path) -> None:
    app = Application(database)
    async with asyncio.timeout(60), app.server:
        assert (await app.transactions.wait("open")).outcome == "aborted"
        await app.transactions.wait_idle(60)
    assert app.service.effects == [accounts.Transfer(325, "rent")]
    assert app.delivered == [Booking(change=Withdrawal(cents=325))]


async def test_a_step_with_a_renamed_field_is_not_undone(
    database: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = Application(database, NextAccounts)
    async with app.server:
        await until(lambda: query(database, ERRORS) or app.service.effects)
    assert app.service.effects == []
    assert "memo" in caplog.text


async def test_a_step_is_not_undone_by_the_follow_up_of_another_method(
    database: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = Application(database, NextAccounts)
    ((branch,),) = query(database, "SELECT id FROM rpcfw_steps WHERE transaction_id = 'open'")
    query(database, "DELETE FROM rpcfw_transactions")
    async with app.server, rpcfw.connect(app.server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match=r"a call of bank\.Accounts/debit"):
            await client.stub(branches_of("bank.Accounts")).act("open", branch, "bank.Accounts/credit", UNDO)
    assert app.service.effects == []
    assert "undo of 'bank.Accounts/credit' failed" in caplog.text


async def test_the_digest_tells_a_repeated_message_from_another_after_a_deploy(
    database: Path, caplog: pytest.LogCaptureFixture
) -> None:
    query(database, "DELETE FROM rpcfw_transactions")
    app = Application(database, NextAccounts)
    async with app.server:
        assert await app.notify("overdrawn") == "OVERDRAWN"
        with pytest.raises(rpcfw.RpcError) as rejected:
            await app.notify("closed")
    assert rejected.value.code is rpcfw.Code.ALREADY_EXISTS
    assert "skipped the repeated message 'first'" in caplog.text


async def test_a_message_id_only_counts_for_the_tenants_that_have_processed_it(database: Path) -> None:
    app, tenants = Application(database), ("acme", "globex", "initech", None)
    async with app.server:
        assert [await app.is_new("of two tenants", each) for each in tenants] == [False, False, True, True]
        assert [await app.is_new("of no tenant", each) for each in tenants] == [True, True, True, False]
