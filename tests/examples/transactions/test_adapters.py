"""Ordinary SQL on each database: types, constraints, isolation, and statements that write while they return rows."""

import asyncio
import contextlib
import math
import sqlite3
import threading

import psycopg
import pymysql
import pytest

import rpcfw
from examples.transactions import fence, guard, redo
from examples.transactions.contract import Epoch
from examples.transactions.database import Xid, database_at
from examples.transactions.database import mariadb as mariadb_module
from examples.transactions.database import postgresql as postgresql_module
from examples.transactions.database.placeholders import effect, with_percents
from examples.transactions.database.server import CONNECTIONS, FORMAT
from examples.transactions.scheme import Action, Resource
from examples.transactions.schemes.lcn import Lcn
from examples.transactions.schemes.two_phase import TwoPhase
from examples.transactions.schemes.xa import Recovery, Xa
from examples.transactions.shop.servers import open_database
from tests.examples.transactions.database_servers import SERVERS

ACCOUNTS = """CREATE TABLE IF NOT EXISTS accounts (
    id INTEGER PRIMARY KEY, cents INTEGER, email VARCHAR(20) UNIQUE, is_open BOOLEAN
)"""
INTEGRITY_ERRORS = sqlite3.IntegrityError, psycopg.IntegrityError, pymysql.IntegrityError
PAY = "UPDATE accounts SET cents = cents - 10 WHERE id = 1"


@rpcfw.service("test.Accounts")
class Accounts:
    async def pay(self, id: int) -> None: ...


def action(gid, name="", branch="b"):
    return Action(gid, branch, rpcfw.spec_of(Accounts).methods["pay"], name, arguments=(1,))


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request, tmp_path):
    if request.param == "sqlite":
        return str(tmp_path / "accounts.db")
    return request.getfixturevalue(request.param).new_url()


@pytest.fixture
def short_lock_timeout(monkeypatch):
    monkeypatch.setattr(postgresql_module, "LOCK_TIMEOUT_S", 0.1)
    monkeypatch.setitem(mariadb_module.SETTINGS, "innodb_lock_wait_timeout", "0")


@contextlib.asynccontextmanager
async def bank(url, *schema):
    database = database_at(url, [guard.TABLE, redo.TABLE, fence.TABLE, ACCOUNTS, *schema])
    try:
        await database.transact(lambda tables: [tables.add("accounts", id=id, cents=100) for id in (1, 2)])
        yield database
    finally:
        await database.close()


async def rows(database, query="SELECT cents FROM accounts ORDER BY id"):
    return await database.transact(lambda tables: tables.rows(query))


async def commit(scheme, resource, work, gid="t-1", branch="b"):
    await scheme.run(action(gid, branch=branch), resource, work)
    await scheme.act(action(gid, "commit", branch), resource, None)


@pytest.mark.parametrize("scheme", [TwoPhase(locks="id"), Lcn(locks="id"), Xa()], ids=["2pc", "lcn", "xa"])
async def test_a_deferred_update_with_returning_is_rejected_or_committed(scheme, tmp_path):
    async with bank(str(tmp_path / "db")) as database:
        resource = Resource(database)
        with pytest.raises(ValueError, match="use `run`, then a SELECT"):
            await commit(scheme, resource, lambda tables: tables.rows(f"{PAY} RETURNING cents"))
        assert await rows(database) == [(100,), (100,)]
        await commit(scheme, resource, lambda tables: tables.run(f"{PAY} RETURNING cents"))
        assert await rows(database) == [(90,), (100,)]


@pytest.mark.integration
async def test_writes_in_a_function_or_a_with_clause_are_deferred(postgresql):
    function = f"CREATE FUNCTION pay() RETURNS integer LANGUAGE sql AS $$ {PAY} RETURNING cents $$"

    def work(tables):
        assert tables.rows("SELECT pay()") == [(90,)]
        assert tables.run(f"WITH paid AS ({PAY}) DELETE FROM accounts WHERE id = 3") == 0

    async with bank(postgresql.new_url(), function) as database:
        await commit(TwoPhase(locks="id"), Resource(database), work)
        assert await rows(database) == [(80,), (100,)]


@pytest.mark.integration
async def test_a_statement_that_commits_implicitly_cannot_be_deferred(mariadb):
    async with bank(mariadb.new_url()) as database:
        with pytest.raises(ValueError, match="commits immediately"):
            await commit(Lcn(locks="id"), Resource(database), lambda tables: tables.run("TRUNCATE accounts"))
        assert await rows(database) == [(100,), (100,)]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT COUNT(*), 'DELETE' FROM t WHERE a IN (?) FOR UPDATE -- INTO", ""),
        ("/* note */ (select a from t)", ""),
        ("WITH a AS (SELECT 1) SELECT * FROM a", ""),
        ("SELECT pay (1)", "calls"),
        ("with a as (update\nt set b = 1 returning b) select * from a", "writes"),
        ('WITH a AS (SELECT 1) UPDATE "t" SET b = 1', "writes"),
        ("WITH a AS (DELETE FROM t RETURNING b) SELECT * FROM a", "writes"),
        ("SELECT * INTO copy FROM t", "writes"),
        ("CALL pay(1)", "writes"),
    ],
)
def test_statements_that_may_write_are_recognized(query, expected):
    assert effect(query) == expected


def test_a_question_mark_in_dollar_quotes_is_not_a_placeholder():
    assert with_percents("SELECT $a$ ? % $a$, $$?$$, ?") == "SELECT $a$ ? %% $a$, $$?$$, %s"


async def test_booleans_suit_boolean_and_integer_columns_and_redo_records(url):
    def work(tables):
        tables.add("accounts", id=3, cents=True, is_open=False)
        tables.run("UPDATE accounts SET is_open = ? WHERE is_open = ?", True, False)

    async with bank(url) as database:
        await commit(TwoPhase(locks="id"), Resource(database), work)
        assert await rows(database, "SELECT id, cents FROM accounts WHERE is_open") == [(3, 1)]


async def test_infinity_is_not_deferred_as_null(tmp_path):
    async with bank(str(tmp_path / "db")) as database:
        with pytest.raises(TypeError, match="inf cannot be stored"):
            await commit(
                Xa(), Resource(database), lambda tables: tables.add("accounts", id=3, cents=math.inf)
            )


async def test_add_only_treats_the_primary_key_as_a_duplicate(url):
    async with bank(url, "CREATE TABLE seen (id INTEGER UNIQUE)") as database:

        async def add(table, **columns):
            return await database.transact(lambda tables: tables.add(table, **columns))

        assert [await add("accounts", id=3, email="ada") for _ in range(2)] == [True, False]
        assert not await add("accounts", id=1, email="ada")
        with pytest.raises(INTEGRITY_ERRORS):
            await add("accounts", id=4, email="ada")
        assert [await add("seen", id=1) for _ in range(2)] == [True, False]


async def test_foreign_keys_are_enforced(url):
    cards = "create table cards (id VARCHAR(9) PRIMARY KEY, account INTEGER REFERENCES accounts (id));"
    async with bank(url, cards) as database:
        assert await database.transact(lambda tables: [tables.add("cards", id=id) for id in "aA"]) == [1, 1]
        with pytest.raises(INTEGRITY_ERRORS):
            await database.transact(lambda tables: tables.add("cards", id="b", account=3))


async def test_sqlite_commits_nothing_after_it_has_rolled_back(tmp_path):
    def work(tables):
        assert tables.run(f"WITH unused AS (SELECT 1) {PAY}") == 1
        with contextlib.suppress(sqlite3.IntegrityError):
            tables.run("INSERT OR ROLLBACK INTO accounts (id) VALUES (1)")
        tables.run(PAY)

    async with bank(str(tmp_path / "db")) as database:
        with pytest.raises(RuntimeError, match="rolled back"):
            await database.transact(work)
        assert await rows(database) == [(100,), (100,)]


@pytest.mark.parametrize("scheme", [Xa(), Lcn()], ids=["xa", "lcn"])
async def test_branches_that_read_before_they_write_lose_no_update(server, scheme):
    both, reads = threading.Barrier(2), []

    def pay(tables):
        [(cents,)] = tables.rows("SELECT cents FROM accounts WHERE id = 1")
        reads.append(cents)
        if len(reads) <= 2:
            both.wait(30)
        tables.run("UPDATE accounts SET cents = ? WHERE id = 1", cents - 10)

    async with bank(server.new_url()) as database:
        resource = Resource(database)
        await asyncio.gather(*(commit(scheme, resource, pay, gid) for gid in ("t-1", "t-2")))
        assert await rows(database) == [(80,), (100,)]


@pytest.mark.integration
async def test_a_new_epoch_does_not_roll_back_an_open_branch(postgresql):
    async with bank(postgresql.new_url()) as database:
        resource, epoch = Resource(database), Epoch("log", 1)
        await Lcn().run(action("t-1"), resource, lambda tables: tables.run(PAY))
        await database.transact(lambda tables: fence.check(tables, epoch))
        try:
            await resource.held["t-1"].run(lambda tables: fence.check(tables, epoch))
        finally:
            await Lcn().act(action("t-1", "commit"), resource, None)
        assert await rows(database) == [(90,), (100,)]


async def test_a_branch_commits_while_all_connections_are_busy(server):
    async with bank(server.new_url()) as database:
        await Xa().run(action("t-1"), Resource(database), lambda tables: tables.run(PAY))
        busy = [await database.hold() for _ in range(CONNECTIONS)]
        try:
            async with asyncio.timeout(20):
                await Xa().act(
                    action("t-1", "commit"), Resource(fence.Fenced(database, Epoch("log", 1))), None
                )
        finally:
            await asyncio.gather(*(held.rollback() for held in busy))
        assert await rows(database) == [(90,), (100,)]


@pytest.mark.usefixtures("short_lock_timeout")
async def test_two_calls_may_change_different_rows_and_sharing_one_is_reported(server):
    async with bank(server.new_url()) as database:
        resource = Resource(database)
        await Xa().run(action("t-1"), resource, lambda tables: tables.run(PAY))
        with pytest.raises(rpcfw.RpcError, match="earlier call of the same transaction"):
            await Xa().run(action("t-1", branch="d"), resource, lambda tables: tables.run(PAY))
        with pytest.raises(rpcfw.RpcError, match="has held a lock") as other:
            await Xa().run(action("t-2"), resource, lambda tables: tables.run(PAY))
        assert "earlier call" not in str(other.value)
        await commit(Xa(), resource, lambda tables: tables.run(PAY.replace("id = 1", "id = 2")), branch="c")
        await Xa().act(action("t-1", "commit"), resource, None)
        assert await rows(database) == [(90,), (90,)]


@pytest.mark.usefixtures("short_lock_timeout")
async def test_a_participant_restarts_while_its_branch_is_prepared(server):
    url, xid = server.new_url(), Xid("t-1", "b")
    schema = ["CREATE INDEX IF NOT EXISTS by_price ON stock (price_cents)"]
    async with contextlib.AsyncExitStack() as stack:

        async def start():
            stack.push_async_callback((await open_database("stock", url)).close)
            database = database_at(url, schema)
            stack.push_async_callback(database.close)
            return database

        await (await start()).prepare(xid, lambda tables: tables.run("UPDATE stock SET available = 7"))
        database = await start()
        assert await database.finish(xid, commit=True)
        assert await rows(database, "SELECT available FROM stock") == [(7,), (7,)]


async def test_recovery_ignores_the_branches_of_other_applications(server):
    async with bank(server.new_url()) as mine, bank(server.new_url()) as other:
        await Xa().run(action("t-1"), Resource(other), lambda tables: tables.run(PAY))
        assert await Recovery(mine, None)._find() == set()
        assert await Recovery(other, None)._find() == {"t-1"}
        await Recovery(mine, None)._end("t-1", commit=False)
        await Xa().act(action("t-1", "commit"), Resource(other), None)
        assert await rows(other) == [(90,), (100,)]


async def test_a_branch_with_the_shared_format_id_can_be_committed(server):
    async with bank(server.new_url()) as database:
        session = database._connect()
        session._format = FORMAT
        session.prepare(Xid("t-1", "b"), lambda tables: tables.run(PAY))
        session.close()
        assert await database.finish(Xid("t-1", "b"), commit=True)
        assert await rows(database) == [(90,), (100,)]


@pytest.mark.slow
@pytest.mark.integration
async def test_a_branch_in_doubt_does_not_block_transactions_on_other_rows(postgresql):
    def pay(tables):
        tables.run("UPDATE accounts SET cents = cents + 1 WHERE id = 2")

    async with bank(postgresql.new_url()) as database:
        await database.prepare(Xid("t-1", "b"), lambda tables: tables.run(PAY))
        try:
            for _ in range(1500):  # more than the server can track while a serializable transaction is open
                await database.transact(pay)
        finally:
            await database.finish(Xid("t-1", "b"), commit=True)
        assert await rows(database) == [(90,), (1600,)]
