"""Local transactions in threads."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import threading
from pathlib import Path

import pytest

from examples.transactions.database import SqliteDatabase, Tables

COUNTS = "CREATE TABLE IF NOT EXISTS counts (name VARCHAR(10) PRIMARY KEY, count INTEGER NOT NULL)"


async def test_a_transaction_ends_before_the_next_although_its_caller_has_left(tmp_path: Path) -> None:
    database = SqliteDatabase(tmp_path / "db", [COUNTS])
    begun, may_end = asyncio.Event(), threading.Event()
    loop = asyncio.get_running_loop()

    def slow(tables: Tables) -> None:
        tables.add("counts", name="slow", count=1)
        loop.call_soon_threadsafe(begun.set)
        may_end.wait()

    caller = asyncio.create_task(database.transact(slow))
    await begun.wait()
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    following = asyncio.create_task(database.transact(lambda tables: tables.rows("SELECT name FROM counts")))
    never = asyncio.create_task(database.transact(lambda tables: tables.add("counts", name="never", count=1)))
    await asyncio.sleep(0)
    never.cancel()
    may_end.set()
    assert await following == [("slow",)]
    assert await database.transact(lambda tables: tables.rows("SELECT name FROM counts")) == [("slow",)]
    await database.close()


async def test_an_exception_rolls_back_and_a_commit_is_synced(tmp_path: Path) -> None:
    database = SqliteDatabase(tmp_path / "db", [COUNTS])

    def fail(tables: Tables) -> None:
        tables.add("counts", name="a", count=1)
        raise ValueError("on purpose")

    with pytest.raises(ValueError, match="on purpose"):
        await database.transact(fail)
    assert await database.transact(lambda tables: tables.add("counts", name="a", count=2))
    assert not await database.transact(lambda tables: tables.add("counts", name="a", count=3))
    assert await database.transact(lambda tables: tables.rows("SELECT * FROM counts")) == [("a", 2)]
    settings = await database.transact(
        lambda tables: [tables.rows(f"PRAGMA {name}") for name in ("journal_mode", "synchronous")]
    )
    assert settings == [[("wal",)], [(2,)]]  # 2 is FULL
    await database.close()


async def test_a_held_transaction_blocks_others_until_it_ends(tmp_path: Path) -> None:
    database = SqliteDatabase(tmp_path / "db", [COUNTS])
    held = await database.hold()
    await held.run(lambda tables: tables.add("counts", name="a", count=1))
    other = asyncio.create_task(database.transact(lambda tables: tables.rows("SELECT name FROM counts")))
    await held.run(lambda tables: tables.add("counts", name="b", count=1))
    assert not other.done()
    await held.commit()
    assert await other == [("a",), ("b",)]
    held = await database.hold()
    await held.run(lambda tables: tables.run("DELETE FROM counts"))
    await held.rollback()
    assert len(await database.transact(lambda tables: tables.rows("SELECT name FROM counts"))) == 2
    await database.close()


async def test_a_transaction_cancelled_at_its_start_blocks_no_other(tmp_path: Path) -> None:
    database = SqliteDatabase(tmp_path / "db", [COUNTS])
    for turns in range(4):
        holding = asyncio.create_task(database.hold())
        for _ in range(turns):
            await asyncio.sleep(0)
        holding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await holding
        assert await database.transact(lambda tables: tables.rows("SELECT name FROM counts")) == []
    await database.close()


async def test_all_tables_of_a_new_file_are_made_in_one_transaction(tmp_path: Path) -> None:
    database = SqliteDatabase(tmp_path / "new.db", ["CREATE TABLE one (a)", "CREATE TABLE (b)"])
    with pytest.raises(sqlite3.OperationalError):
        await database.transact(str)
    await database.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "new.db")) as found:
        assert found.execute("SELECT name FROM sqlite_master").fetchall() == []
