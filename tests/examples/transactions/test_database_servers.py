"""The same local transactions on each kind of database, and servers that die, hang and come back."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rpcfw
from examples.transactions.catalog import QUERIES
from examples.transactions.database import CommitUnknown, Database, ServerDatabase, Tables, database_at
from examples.transactions.database.placeholders import with_percents
from tests.examples.transactions.database_servers import SERVERS, DatabaseServer

NOTES = """CREATE TABLE IF NOT EXISTS notes (
    name VARCHAR(100) PRIMARY KEY, text TEXT NOT NULL, amount BIGINT NOT NULL
)"""


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A new database of each kind."""
    if request.param == "sqlite":
        return str(tmp_path / "notes.db")
    server: DatabaseServer = request.getfixturevalue(request.param)
    return server.new_url()


def note(name: str, text: str = "", amount: int = 0) -> Callable[[Tables], bool]:
    return lambda tables: tables.add("notes", name=name, text=text, amount=amount)


async def names(database: Database) -> list[str]:
    rows = await database.transact(lambda tables: tables.rows("SELECT name FROM notes ORDER BY name"))
    return [name for (name,) in rows]


@pytest.mark.slow_cases
async def test_texts_of_users_stay_as_they_are(url: str) -> None:
    texts = [
        "'; DROP TABLE notes; --",
        "100 % ? %s \\' \\",
        "ada",
        "Ada",
        "ada ",
        "茶 🍵\n",
        'a"b`c',
        "x" * 100,
    ]
    database = database_at(url, [NOTES])

    def work(tables: Tables) -> Any:
        for number, text in enumerate(texts):
            assert tables.add("notes", name=text, text=text * 1000, amount=10**12 + number)
            assert not tables.add("notes", name=text, text="", amount=0)
        assert tables.run("UPDATE notes SET amount = amount WHERE name <> ?", "ada") == len(texts) - 1
        assert tables.rows("SELECT name FROM notes WHERE text = 'a?%\\''' OR amount = ?", 10**12) == [
            (texts[0],)
        ]
        total = tables.rows("SELECT SUM(amount) FROM notes")
        assert total == [(sum(10**12 + number for number in range(len(texts))),)]
        assert type(total[0][0]) is int
        return tables.rows("SELECT name, text FROM notes ORDER BY amount")

    assert await database.transact(work) == [(text, text * 1000) for text in texts]
    await database.close()


async def test_an_exception_rolls_back(url: str) -> None:
    database = database_at(url, [NOTES])

    def fail(tables: Tables) -> None:
        note("a")(tables)
        raise ValueError("on purpose")

    with pytest.raises(ValueError, match="on purpose"):
        await database.transact(fail)
    assert await names(database) == []
    await database.close()


async def test_transactions_are_serializable(url: str) -> None:
    database = database_at(url, [NOTES])

    def count(tables: Tables) -> None:
        [(highest,)] = tables.rows("SELECT COALESCE(MAX(amount), 0) FROM notes")
        assert tables.add("notes", name=str(highest + 1), text="", amount=highest + 1)

    await asyncio.gather(*(database.transact(count) for _ in range(10)))
    assert await names(database) == sorted(map(str, range(1, 11)))
    await database.close()


async def test_a_held_transaction_is_seen_when_it_is_committed(url: str) -> None:
    database = database_at(url, [NOTES])
    held = await database.hold()
    await held.run(note("a"))
    await held.run(note("b"))
    await held.commit()
    held = await database.hold()
    await held.run(lambda tables: tables.run("DELETE FROM notes"))
    await held.rollback()
    await (await database.hold()).rollback()
    assert await names(database) == ["a", "b"]
    await database.close()


async def test_a_database_describes_its_keys_and_cascading_changes(url: str) -> None:
    shops = """CREATE TABLE IF NOT EXISTS shops (
        Town VARCHAR(9), no INTEGER PRIMARY KEY, street VARCHAR(9), UNIQUE (Town, street)
    )"""
    staff = """CREATE TABLE IF NOT EXISTS staff (
        name VARCHAR(9) PRIMARY KEY, shop INTEGER REFERENCES shops (no) ON DELETE CASCADE
    )"""
    database = database_at(url, [shops, staff])

    def ask(tables: Tables) -> Any:
        queries = QUERIES[getattr(tables, "dialect", "sqlite")]
        return [tables.rows(query, *["shops"] * query.count("?")) for query in queries]

    columns, cascades, constraints = await database.transact(ask)
    assert [(row[1].lower(), row[2]) for row in columns] == [("town", 0), ("no", 1), ("street", 0)]
    assert len(cascades) == 1
    assert [row[3].lower() for row in constraints if not row[1]] == ["town", "street"]
    await database.close()


async def test_a_server_does_several_transactions_at_the_same_time(server: DatabaseServer) -> None:
    database = database_at(server.new_url(), [NOTES])
    together = threading.Barrier(3)

    def work(name: str, tables: Tables) -> None:
        note(name)(tables)
        together.wait(10.0)

    await database.transact(note("first"))
    held = await database.hold()
    await held.run(note("held"))
    await asyncio.gather(*(database.transact(lambda tables, name=name: work(name, tables)) for name in "abc"))
    await held.commit()
    assert await names(database) == ["a", "b", "c", "first", "held"]
    await database.close()


async def test_a_caller_who_leaves_a_held_transaction_can_end_it(server: DatabaseServer) -> None:
    database = database_at(server.new_url(), [NOTES])
    begun, may_end = asyncio.Event(), threading.Event()
    loop = asyncio.get_running_loop()

    def slow(tables: Tables) -> None:
        note("slow")(tables)
        loop.call_soon_threadsafe(begun.set)
        may_end.wait(10.0)

    held = await database.hold()
    running = asyncio.create_task(held.run(slow))
    await begun.wait()
    running.cancel()
    ending = asyncio.create_task(held.rollback())
    await asyncio.sleep(0)
    may_end.set()
    await ending
    assert await names(database) == []
    await database.close()


async def test_work_that_its_rollback_has_overtaken_does_not_run(server: DatabaseServer, monkeypatch) -> None:
    database = database_at(server.new_url(), [NOTES])
    start, may_run, has_run = database.start, threading.Event(), asyncio.Event()
    loop, calls = asyncio.get_running_loop(), []

    def late(function, watch):
        may_run.wait(30.0)
        try:
            return function(watch)
        finally:
            loop.call_soon_threadsafe(has_run.set)

    held = await database.hold()
    with monkeypatch.context() as patch:
        patch.setattr(database, "start", lambda function: start(lambda watch: late(function, watch)))
        running = asyncio.create_task(held.run(calls.append))
        await asyncio.sleep(0)
    running.cancel()
    await held.rollback()
    may_run.set()
    await has_run.wait()
    await database.close()
    assert calls == []


async def test_a_server_that_was_killed_is_used_again(server: DatabaseServer) -> None:
    database = database_at(server.new_url(), [NOTES])
    await asyncio.gather(*(database.transact(note(name)) for name in "abc"))
    held = await database.hold()
    await held.run(note("lost"))
    server.kill()
    reading = asyncio.create_task(names(database))
    await server.start()
    assert await reading == ["a", "b", "c"]
    with pytest.raises(rpcfw.RpcError, match=r"disconnected.*rolled back"):
        await held.run(note("more"))
    await held.rollback()
    await database.close()


async def test_a_hung_server_does_not_block_callers_for_long(server: DatabaseServer) -> None:
    patient = database_at(server.new_url(), [NOTES])
    assert isinstance(patient, ServerDatabase)
    await patient.transact(note("a"))
    patient._timeout_s = 0.2
    with server.stopped():
        with pytest.raises(rpcfw.RpcError, match="did not respond") as failure:
            await names(patient)
        assert failure.value.code is rpcfw.Code.UNAVAILABLE
    patient._timeout_s = 5.0
    assert await names(patient) == ["a"]
    await patient.close()


async def test_an_unanswered_commit_is_not_reported_as_failed(postgresql: DatabaseServer) -> None:
    commits_late = """CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(60); RETURN NULL; END'"""
    trigger = """CREATE CONSTRAINT TRIGGER late AFTER INSERT ON notes DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION late()"""
    database = database_at(postgresql.new_url(), [NOTES, commits_late, trigger])
    worked = asyncio.Event()
    loop = asyncio.get_running_loop()

    def work(tables: Tables) -> None:
        note("a")(tables)
        loop.call_soon_threadsafe(worked.set)

    committing = asyncio.create_task(database.transact(work))
    await worked.wait()
    running = "SELECT COUNT(*) FROM pg_stat_activity WHERE query = 'COMMIT' AND state = 'active'"
    while await database.transact(lambda tables: tables.rows(running)) != [(1,)]:
        pass
    postgresql.kill()
    with pytest.raises(CommitUnknown, match="may have succeeded"):
        await committing
    await postgresql.start()
    await database.close()


async def test_a_failure_that_the_work_has_swallowed_is_reported(postgresql: DatabaseServer) -> None:
    database = database_at(postgresql.new_url(), [NOTES])

    def swallow(tables: Tables) -> None:
        note("a")(tables)
        try:
            tables.run("UPDATE nothing SET a = 1")
        except Exception:
            return

    with pytest.raises(RuntimeError, match="one of its statements failed"):
        await database.transact(swallow)
    await database.close()


async def test_a_url_that_is_wrong_is_reported_at_once(server: DatabaseServer) -> None:
    database = database_at(re.sub("@/[a-z_0-9]+", "@/nothing", server.new_url()))
    with pytest.raises(rpcfw.RpcError, match=r"nothing.*(does not exist|Unknown database).*create"):
        await names(database)
    await database.close()
    with pytest.raises(ValueError, match="oracle:// is not a supported database"):
        database_at("oracle://host/shop")


def test_only_placeholder_question_marks_are_replaced() -> None:
    statement = """SELECT '?''?', "a?", `b?`, a % 2 -- ?\n /* ? */ FROM t WHERE a = ? AND b = '\\'"""
    expected = """SELECT '?''?', "a?", `b?`, a %% 2 -- ?\n /* ? */ FROM t WHERE a = %s AND b = '\\'"""
    assert with_percents(statement) == expected
    assert with_percents(statement, escapes_backslashes=True) == expected.replace("\\", "\\\\")
