"""Two-phase commit: voting, in-doubt branches and the commit point."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import rpcfw
from examples.transactions import log, redo
from examples.transactions.active_transactions import ActiveTransactions
from examples.transactions.context import Transactions, identified
from examples.transactions.contract import Aborted, Coordinator, OutcomeUnknown
from examples.transactions.database import SqliteDatabase, Tables, sqlite
from examples.transactions.log import DatabaseLog
from examples.transactions.machine import Answer, Decide, Enlist, Event, Expire, Message, State, advance
from examples.transactions.messenger import Messenger
from examples.transactions.redo import Locked, Redo
from examples.transactions.schemes.two_phase import TwoPhase
from examples.transactions.shop import two_phase as shop
from rpcfw.testing import Simulation, simulate
from tests.sim.transactions.shop import URLS, World

pytestmark = pytest.mark.scenarios

CALLS = Enlist("a", "shop.Stock/take"), Enlist("b", "shop.Accounts/pay")
LOCKS = "SELECT locked, is_prepared FROM redo_records"


def played(*events: Event) -> tuple[str, list[str]]:
    """Apply two calls and the events. Return the outcome and the actions sent to branches."""
    state, told = State("2pc-1", 5.0), []
    for event in (*CALLS, *events):
        state, messages = advance(TwoPhase, state, event)
        told += [f"{message.action} {message.branch}" for message in messages]
    return state.outcome, told


def test_a_commit_needs_the_promise_of_every_branch() -> None:
    asked = ["prepare a", "prepare b"]
    yes = Answer("a", "prepare"), Answer("b", "prepare")
    assert played(Decide(True), yes[0], yes[0], Decide(True)) == ("open", asked)
    assert played(Decide(True), *yes) == ("committed", [*asked, "commit a", "commit b"])
    for no in (Answer("b", "prepare", "no"), Expire(), Decide(False)):
        assert played(Decide(True), yes[0], no, yes[1]) == ("aborted", [*asked, "abort a", "abort b"])


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("point", "outcome"),
    [("sqlite sync shop.db-wal", "aborted"), ("transactions are written", "committed")],
    ids=["before the sync", "after the sync"],
)
def test_branches_in_doubt_are_blocked_until_the_coordinator_is_back(
    point: str, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        write = DatabaseLog.write

        async def crash_at_decision(self: DatabaseLog, changes: Sequence[tuple[State, Event | None]]) -> None:
            if any(state.outcome == "committed" for state, _ in changes):
                simulation.crash_at("coordinator", point)
            await write(self, changes)

        with monkeypatch.context() as patch:
            patch.setattr(DatabaseLog, "write", crash_at_decision)
            async with rpcfw.connect(URLS["orders"], middleware=[identified("2pc")]) as client:
                with pytest.raises(OutcomeUnknown) as unknown:
                    await client.stub(shop.Orders).place_order("ada", "tea", 2)
        number = unknown.value.gid
        await asyncio.sleep(60.0)
        assert world.rows("stock", LOCKS) == [("sku=tea", 1)]
        assert world.rows("accounts", LOCKS) == [("user=ada", 1)]
        assert world.rows("orders", LOCKS) == [(f"number={number}", 1)]
        assert world.rows("stock", "SELECT available FROM stock WHERE sku = 'tea'") == [(30,)]
        await simulation.restart("coordinator")
        async with rpcfw.connect(URLS["coordinator"]) as asked:
            assert await asked.stub(Coordinator).outcome(number) == outcome
        world.told.unknown.add(number)
        await world.settle()
        world.check()
        assert [world.rows(name, LOCKS) for name in ("orders", "stock", "accounts")] == [[], [], []]

    simulate(buy)


def test_a_participant_in_doubt_asks_until_it_can_do_its_part(monkeypatch: pytest.MonkeyPatch) -> None:
    tell, end_all = Messenger.tell, redo.end_all
    failures = iter(range(5))

    async def ask_only(self: Messenger, message: Message, active: ActiveTransactions) -> None:
        if message.action == "prepare":
            await tell(self, message, active)

    def fail_at_first(tables: Tables, gid: str, *, commit: bool) -> None:
        if next(failures, None) is not None:
            raise OSError("the disk is full")
        end_all(tables, gid, commit=commit)

    async def buy(simulation: Simulation) -> None:
        monkeypatch.setattr(Messenger, "tell", ask_only)
        monkeypatch.setattr(redo, "end_all", fail_at_first)
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"]) as client:
            world.told.bought.add(await client.stub(shop.Orders).place_order("ada", "tea", 2))
        await asyncio.sleep(60.0)
        world.check()

    simulate(buy)


def test_opposite_orders_of_calls_do_not_end_in_a_deadlock() -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["coordinator"]) as asked:
            transaction = Transactions(asked.stub(Coordinator))
            async with rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as client:
                stock = client.stub(shop.Stock)

                async def take(first: str, second: str) -> str:
                    try:
                        async with transaction("2pc"):
                            await stock.take(first, 1)
                            await asyncio.sleep(0.1)
                            await stock.take(second, 1)
                    except Aborted:
                        return "aborted"
                    return "committed"

                outcomes = await asyncio.gather(take("tea", "coffee"), take("coffee", "tea"))
        await world.settle()
        assert "committed" in outcomes
        left = 30 - outcomes.count("committed")
        assert world.rows("stock", "SELECT available FROM stock") == [(left,), (left,)]

    simulate(buy)


def test_lock_waiters_are_served_in_order() -> None:
    async def buy(simulation: Simulation) -> None:
        World(simulation)
        served = []
        async with rpcfw.connect(URLS["coordinator"]) as asked:
            transaction = Transactions(asked.stub(Coordinator))
            async with rpcfw.connect(URLS["stock"], middleware=[transaction.enlist]) as client:

                async def take(number: int) -> None:
                    await asyncio.sleep(0.05 * number)
                    async with transaction("2pc"):
                        await client.stub(shop.Stock).take("tea", 1)
                        served.append(number)
                        await asyncio.sleep(0.1)

                await asyncio.gather(*map(take, range(10)))
        assert served == [*range(10)]

    simulate(buy)


async def test_a_record_is_redone_once_and_only_as_it_was_prepared(tmp_path: Path) -> None:
    database = SqliteDatabase(
        tmp_path / "db", [redo.TABLE, "CREATE TABLE IF NOT EXISTS t (a PRIMARY KEY, b)"]
    )

    def add(tables: Tables) -> Any:
        tables.add("t", a="x", b=1)
        tables.run("UPDATE t SET b = b + ?", 1)
        return tables.rows("SELECT * FROM t")

    def play(tables: Tables) -> None:
        mine, other = Redo(tables, "a", "1"), Redo(tables, "a", "2")
        assert mine.write("first", add) == [("x", 2)]
        assert mine.write("second", add) == [("x", 3)]  # sees the first one's changes
        assert tables.rows("SELECT * FROM t") == []
        with pytest.raises(Locked):
            other.write("first", add)
        assert mine.prepare("first")
        with pytest.raises(Locked):
            other.write("first", add, instead_of="1")
        mine.end(commit=True)
        mine.end(commit=True)
        assert tables.rows("SELECT * FROM t") == [("x", 3)]
        mine.write("first", add)
        assert other.write("first", add, instead_of="1") == [("x", 4)]
        assert not mine.prepare("first")
        tables.run("DELETE FROM t")
        with pytest.raises(RuntimeError, match="a different effect"):
            other.end(commit=True)

    await database.transact(play)
    with pytest.raises(TypeError, match="to text"):
        await database.transact(
            lambda tables: Redo(tables, "b", "1").write("first", lambda tables: tables.add("t", a=b"bytes"))
        )
    await database.close()


def small_pages(path: str | Path) -> sqlite3.Connection:
    """Opens a file of SQLite that writes few bytes for a record."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    connection.execute("PRAGMA page_size = 512")
    return connection


@pytest.mark.long
@pytest.mark.parametrize(
    "step", [499, pytest.param(1, marks=[pytest.mark.slow, pytest.mark.time_limit(600)])]
)
async def test_a_log_cut_in_its_last_record_has_the_state_before(
    step: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, copy = tmp_path / "log.db", tmp_path / "copy.db"
    database = SqliteDatabase(path, log.TABLES, small_pages)
    written = DatabaseLog(database)
    await written.start()
    states = [State("2pc-1", 5.0, "prepare"), State("2pc-1", 5.0, "commit", "committed")]
    sizes, wal = [], Path(f"{path}-wal")
    for state in states:
        await written.write([(state, None)])
        sizes.append(wal.stat().st_size)
    data, content = path.read_bytes(), wal.read_bytes()
    await database.close()
    monkeypatch.setattr(sqlite, "SETTINGS", ("journal_mode = WAL", "synchronous = OFF"))  # copies
    for size in [*range(sizes[0], sizes[1], step), sizes[1]]:
        copy.write_bytes(data)
        Path(f"{copy}-wal").write_bytes(content[:size])
        Path(f"{copy}-shm").unlink(missing_ok=True)
        again = SqliteDatabase(copy, log.TABLES)
        assert await DatabaseLog(again).read("2pc-1") == states[size == sizes[1]], size
        await again.close()
