"""InnoDB rolls back whole transactions on its own, and may reject a write to a row that has changed."""

import asyncio
import contextlib
import os

import pymysql
import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.examples.transactions.database_servers import Mariadb
from tests.registry.servers import owned
from tests.transactions.shop import App, add
from tests.transactions.test_foreign_sessions import SOLD, application, async_engine, sync_engine
from tests.transactions.test_sessions import Bank

pytestmark = pytest.mark.integration
ROW_CHANGED, LOCK_TIMEOUT, DEADLOCK = 1020, 1205, 1213
COUNT = text("UPDATE counter SET n = n + 1 WHERE id = :id")
ORDER = text("INSERT INTO orders VALUES (:id)")
in_both_modes = pytest.mark.parametrize("url", ["ON", "OFF"], indirect=True)


def new_url(server, snapshot_isolation="ON"):
    url = server.new_url().replace("?socket=", "?unix_socket=")
    with sync_engine(url).begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INT PRIMARY KEY)"))
        connection.execute(text("CREATE TABLE counter (id INT PRIMARY KEY, n INT)"))
        connection.execute(text("INSERT INTO counter VALUES (1, 0), (2, 0)"))
    return f"{url}&init_command=SET innodb_snapshot_isolation%3D{snapshot_isolation}"


@pytest.fixture
def url(request, mariadb):
    return new_url(mariadb, getattr(request, "param", "ON"))


def column(url, query):
    with sync_engine(url).connect() as connection:
        return connection.scalars(text(query)).all()


def orders(url):
    return column(url, "SELECT id FROM orders ORDER BY id")


def code_of(error):
    return error.orig.args[0]


@contextlib.asynccontextmanager
async def own_session(url):
    """Open a transaction on an engine that the store has never seen."""
    async with AsyncSession(async_engine(url)) as db, db.begin():
        yield db


def change_elsewhere(url):
    with sync_engine(url).begin() as connection:
        connection.execute(COUNT, {"id": 1})


def catch_a_conflict(db, url):
    """Make InnoDB roll back the transaction of a sync session, and hide the error."""
    db.execute(text("SELECT n FROM counter"))
    change_elsewhere(url)
    with pytest.raises(DBAPIError) as caught:
        db.execute(COUNT, {"id": 1})
    assert code_of(caught.value) == ROW_CHANGED


def test_the_shared_server_has_snapshot_isolation(mariadb):
    url = mariadb.new_url().replace("?socket=", "?unix_socket=")
    assert column(url, "SELECT @@innodb_snapshot_isolation") == [1]


@in_both_modes
@pytest.mark.parametrize("savepoint", [False, True])
@pytest.mark.parametrize("session", ["begin", "own"])
async def test_a_caught_deadlock_commits_neither_changes_nor_messages(url, session, savepoint):
    app, received = application(url)
    both = asyncio.Barrier(2)

    async def place(order, other):
        async with app.begin() if session == "begin" else own_session(url) as db:
            await db.execute(ORDER, {"id": order})
            await db.execute(COUNT, {"id": order})
            await both.wait()
            with contextlib.suppress(DBAPIError):
                async with db.begin_nested() if savepoint else contextlib.nullcontext():
                    await db.execute(COUNT, {"id": other})
            await app.send(db, SOLD, order)

    async with app:
        outcomes = await asyncio.gather(place(1, 2), place(2, 1), return_exceptions=True)
        await app.wait_idle(60)
    assert [code_of(error) for error in outcomes if error] == [DEADLOCK]
    assert received == orders(url) == [outcomes.index(None) + 1]


@pytest.mark.parametrize("first", ["nothing", "send", "is_new"])
async def test_begin_does_not_commit_the_second_half_of_a_transaction(url, first):
    app, received = application(url)
    async with app:
        with pytest.raises(DBAPIError, match="rolled back the whole transaction") as refusal:
            async with app.begin() as db:
                if first == "send":
                    await app.send(db, SOLD, 1)
                elif first == "is_new":
                    await app.is_new(db, "1")
                await db.run_sync(catch_a_conflict, url)
                await db.execute(ORDER, {"id": 1})
        await app.wait_idle(60)
    assert code_of(refusal.value) == ROW_CHANGED
    assert received == orders(url) == []


@pytest.mark.parametrize("send_first", [False, True])
async def test_a_sync_session_commits_again_after_a_rollback(url, send_first):
    app, received = application(url)
    async with app:
        with sync_engine(url).connect() as connection, Session(connection) as db:
            if send_first:
                app.send_sync(db, SOLD, 1)
            catch_a_conflict(db, url)
            db.execute(ORDER, {"id": 1})
            if not send_first:
                app.send_sync(db, SOLD, 1)
            with pytest.raises(DBAPIError, match="roll back and run it again"):
                db.commit()
            db.rollback()
            db.execute(ORDER, {"id": 2})
            app.send_sync(db, SOLD, 2)
            db.commit()
        await app.wait_idle(60)
    assert received == orders(url) == [2]


class ErrorWithErrno(pymysql.OperationalError):
    """An error of MariaDB's own driver, which only has the text in `args`."""

    def __init__(self, errno, *_, **__):
        super().__init__("the record has changed")
        self.errno = errno


async def test_a_driver_may_report_the_number_of_an_error_in_errno(url, monkeypatch):
    monkeypatch.setitem(pymysql.err.error_map, ROW_CHANGED, ErrorWithErrno)
    app, _ = application(url)
    async with app:
        with Session(sync_engine(url)) as db:
            db.execute(text("SELECT n FROM counter"))
            change_elsewhere(url)
            with pytest.raises(DBAPIError, match="the record has changed"):
                db.execute(COUNT, {"id": 1})
            app.send_sync(db, SOLD, 1)
            with pytest.raises(DBAPIError, match="roll back and run it again"):
                db.commit()


def test_a_session_that_does_not_use_the_library_is_left_alone(url):
    with Session(sync_engine(url)) as db, db.begin():
        catch_a_conflict(db, url)
        db.execute(ORDER, {"id": 1})
    assert orders(url) == [1]


async def order_despite_a_lock_timeout(url):
    async with tx.Transactions("shop", SqlAlchemyStore(url)) as app, own_session(url) as holder:
        await holder.execute(COUNT, {"id": 1})
        async with app.begin() as db:
            await db.execute(ORDER, {"id": 1})
            with pytest.raises(DBAPIError):
                await db.execute(text("SELECT n FROM counter WHERE id = 1 FOR UPDATE NOWAIT"))
            await db.execute(ORDER, {"id": 2})


async def test_a_caught_lock_timeout_only_undoes_its_statement(url):
    await order_despite_a_lock_timeout(url)
    assert orders(url) == [1, 2]


async def test_a_caught_lock_timeout_prevents_the_commit_if_the_server_rolls_back():
    with owned(Mariadb("--innodb-rollback-on-timeout")) as server:
        await server.start()
        url = new_url(server)
        with pytest.raises(DBAPIError) as refusal:
            await order_despite_a_lock_timeout(url)
        assert code_of(refusal.value) == LOCK_TIMEOUT
        assert orders(url) == []


@in_both_modes
@pytest.mark.parametrize("style", ["savepoint", "savepoint in begin", "caught savepoint", "caught"])
async def test_a_step_runs_again_after_a_deadlock(url, tmp_path, style):
    runs = []
    both_hold_a_row = asyncio.Event()

    async def body(db, ids):
        async with contextlib.AsyncExitStack() as stack:
            if "begin" in style:
                await stack.enter_async_context(db.begin())
            await db.execute(COUNT, {"id": ids[0]})
            runs.append(ids)
            if len(runs) == 2:
                both_hold_a_row.set()
            await both_hold_a_row.wait()
            if "caught" in style:
                stack.enter_context(contextlib.suppress(DBAPIError))
            if "savepoint" in style:
                await stack.enter_async_context(db.begin_nested())
            await db.execute(COUNT, {"id": ids[1]})
        await add(db, -sum(ids))

    async def order(ids):
        async with app.saga():
            await app.stub.debit(ids)

    async with App(url, tmp_path, Bank(body)) as app:
        await asyncio.gather(order([1, 2]), order([2, 1]))
        assert await app.value() == 94
    assert len(runs) > 2
    assert column(url, "SELECT n FROM counter") == [2, 2]


@in_both_modes
@pytest.mark.parametrize("session", ["begin", "own"])
async def test_concurrent_sends_with_one_key_all_commit_in_order(url, session):
    app, received = application(url)
    everyone = asyncio.Barrier(8)
    sent = []

    async def sell(number):
        async with app.begin() if session == "begin" else own_session(url) as db:
            await db.execute(text("SELECT n FROM counter"))
            await everyone.wait()
            await app.send(db, SOLD, number, key="tea")
            sent.append(number)

    async with app:
        await asyncio.gather(*map(sell, range(8)))
        await app.wait_idle(60)
    assert received == sent


@in_both_modes
async def test_a_sync_send_may_use_a_key_that_has_been_used_since_its_snapshot(url):
    app, received = application(url)
    async with app:
        with Session(sync_engine(url)) as late, late.begin():
            late.execute(text("SELECT n FROM counter"))
            async with app.begin() as early:
                await app.send(early, SOLD, 1, key="tea")
            app.send_sync(late, SOLD, 2, key="tea")
        await app.wait_idle(60)
    assert received == [1, 2]


@in_both_modes
async def test_is_new_finds_a_duplicate_that_is_newer_than_its_snapshot(url, caplog):
    async with tx.Transactions("shop", SqlAlchemyStore(url)) as app, app.begin() as late:
        await late.execute(text("SELECT n FROM counter"))
        async with app.begin() as early:
            assert await app.is_new(early, "1")
        assert not await app.is_new(late, "1")
    assert "Duplicate" not in caplog.text


async def test_the_statements_of_the_application_keep_snapshot_isolation_after_a_send(url):
    app, _ = application(url)
    async with app:
        with pytest.raises(DBAPIError) as conflict:
            async with app.begin() as db:
                await db.execute(text("SELECT n FROM counter"))
                await app.send(db, SOLD, 1, key="tea")
                change_elsewhere(url)
                await db.execute(COUNT, {"id": 1})
    assert code_of(conflict.value) == ROW_CHANGED


@in_both_modes
async def test_a_send_keeps_the_setting_of_its_connection(url):
    setting = text("SELECT @@innodb_snapshot_isolation")
    async with tx.Transactions("shop", SqlAlchemyStore(url)) as app, app.begin() as db:
        before = await db.scalar(setting)
        await app.send(db, SOLD, 1, key="tea")
        assert await db.scalar(setting) == before == url.endswith("ON")


@pytest.mark.posix(reason="fork")
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_workers_do_not_lock_the_same_row_at_startup(url):
    store = SqlAlchemyStore(url)

    async def start():
        await store.open()
        await store.close()

    def start_in_a_fork():
        if pid := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        status = 1
        try:
            asyncio.run(start())
            status = 0
        finally:
            os._exit(status)

    asyncio.run(start())
    with sync_engine(url).begin() as connection:
        # MyISAM keeps the rows that the rollback of the probe removes.
        connection.execute(text("CREATE TABLE probes (id VARCHAR(200)) ENGINE = MyISAM"))
        trigger = "AFTER INSERT ON rpcfw_outbox_keys FOR EACH ROW INSERT INTO probes VALUES (NEW.id)"
        connection.execute(text(f"CREATE TRIGGER probe {trigger}"))
    assert [start_in_a_fork(), start_in_a_fork()] == [0, 0]
    assert len(set(column(url, "SELECT id FROM probes"))) == 2
