"""Ways to use a session that must not separate a step's changes from its record."""

import asyncio
import contextlib

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._context import MESSAGE_KEY
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata
from tests.transactions.shop import SESSION, App, add

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Bank:
    def __init__(self, body):
        self.body = body

    @tx.step()
    async def debit(self, amounts: list[int], db: AsyncSession = SESSION) -> None:
        await self.body(db, amounts)

    @tx.compensate(debit)
    async def credit(self, amounts: list[int], db: AsyncSession = SESSION) -> None:
        await add(db, sum(amounts))


async def catches_an_error(db, amounts):
    await add(db, -sum(amounts))
    with contextlib.suppress(DBAPIError):
        await db.execute(text("INSERT INTO rpcfw_instances SELECT * FROM rpcfw_instances"))


async def leaves_a_savepoint_open(db, amounts):
    await db.begin_nested()
    await add(db, -sum(amounts))


async def begins(db, amounts):
    async with db.begin():
        await add(db, -sum(amounts))


async def commits_after_a_rollback(db, amounts):
    await add(db, -1)
    await db.rollback()
    await add(db, -sum(amounts))
    await db.commit()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "body", [catches_an_error, leaves_a_savepoint_open, begins, commits_after_a_rollback]
)
async def test_saga_commits_only_with_the_changes_of_its_step(url, tmp_path, body):
    is_rolled_back = body is commits_after_a_rollback or (
        body is catches_an_error and url.startswith("postgresql")
    )
    async with App(url, tmp_path, Bank(body)) as app:
        with pytest.raises(tx.Aborted) if is_rolled_back else contextlib.nullcontext():
            async with app.saga() as id:
                await app.stub.debit([10, 20])
        await app.wait(id)
        assert await app.value() == (100 if is_rolled_back else 70)


@pytest.mark.integration
async def test_retry_after_a_serialization_failure_gets_the_original_arguments(postgresql, tmp_path):
    failures = ["DO $$ BEGIN RAISE serialization_failure; END $$"]

    async def body(db, amounts):
        while amounts:
            await add(db, -amounts.pop())
        if failures:
            await db.execute(text(failures.pop()))

    async with App(postgresql.new_url(), tmp_path, Bank(body)) as app:
        async with app.saga():
            await app.stub.debit([10, 20])
        assert await app.value() == 70


async def test_begin_rolls_back_a_leading_savepoint(url, tmp_path):
    async with App(url, tmp_path) as app:
        with contextlib.suppress(KeyError):
            async with app.transactions.begin() as db:
                async with db.begin_nested():
                    await add(db, -30)
                raise KeyError
        assert await app.value() == 100


def test_sessions_that_choose_their_own_connection_are_rejected():
    class Routing(Session):
        def get_bind(self, *arguments, **keywords): ...

    sessions = async_sessionmaker(
        create_async_engine("sqlite+aiosqlite:///unused.db"), sync_session_class=Routing
    )
    with pytest.raises(ValueError, match="get_bind"):
        SqlAlchemyStore(sessions)


@pytest.mark.parametrize("savepoint", [False, True])
async def test_commit_inside_begin_is_durable_and_later_changes_roll_back(url, tmp_path, savepoint):
    async with App(url, tmp_path) as app:
        with contextlib.suppress(KeyError):
            async with app.transactions.begin() as db:
                await add(db, 1)
                await db.commit()
                async with db.begin_nested() if savepoint else contextlib.nullcontext():
                    await add(db, 10)
                raise KeyError
        assert await app.value() == 101


async def test_a_saga_commits_while_user_code_holds_the_whole_pool(url):
    engine = create_async_engine(SqlAlchemyStore(url).engine.url, pool_size=1, max_overflow=0)
    async with tx.Transactions("shop", SqlAlchemyStore(engine), lease_s=1000) as app, engine.connect():
        async with app.saga(id="order"):
            pass
        assert (await app.wait("order")).outcome == "committed"
    await engine.dispose()


@pytest.mark.integration
@pytest.mark.parametrize("schema", [None, "Own Schema"])
async def test_a_message_of_a_tenant_reaches_the_relay(postgresql, schema):
    engine, topic, received = SqlAlchemyStore(postgresql.new_url()).engine, tx.Topic("sold", int), []
    async with engine.begin() as connection:
        for name in ('"Own Schema"', "tenant"):
            await connection.execute(text(f"CREATE SCHEMA IF NOT EXISTS {name}"))
    await SqlAlchemyStore(engine.execution_options(schema_translate_map={None: "tenant"})).open()
    own = engine.execution_options(schema_translate_map={None: schema})
    app, unopened = (tx.Transactions("shop", SqlAlchemyStore(own), lease_s=1000) for _ in range(2))
    app.route(topic, received.append)
    async with app:
        async with AsyncSession(engine) as db, db.begin():
            await db.execute(text("SET LOCAL search_path TO tenant"))
            await app.send(db, topic, 1, key="key")
            await unopened.send(db, topic, 2, key="key")
        await app.wait_idle(60)
    await engine.dispose()
    assert received == [1, 2]


@pytest.mark.parametrize("place", ["inbox", "begin"])
async def test_a_commit_after_a_rollback_fails_and_commits_nothing(file, tmp_path, place):
    @rpcfw.service
    class Inbox:
        @tx.inbox()
        async def debit(self, db: AsyncSession = SESSION) -> None:
            await commits_after_a_rollback(db, [30])

    async with App(file, tmp_path, Inbox()) as app:
        if place == "inbox":
            with pytest.raises(rpcfw.RpcError, match="debit failed with"):
                await rpcfw.with_options(app.stub, metadata={MESSAGE_KEY: "1"}).debit()
        else:
            with pytest.raises(RuntimeError, match="ended its own transaction"):
                async with app.transactions.begin() as db:
                    await commits_after_a_rollback(db, [30])
        assert await app.value() == 100


@pytest.mark.parametrize(
    "url", ["sqlite", pytest.param("postgresql", marks=pytest.mark.integration)], indirect=True
)
@pytest.mark.parametrize("commit", ["implicit", "explicit"])
async def test_a_failed_commit_raises_its_own_error_and_rolls_back(url, tmp_path, commit):
    async def order(db):
        await add(db, -30)
        await db.execute(text("INSERT INTO orders VALUES (1)"))
        if commit == "explicit":
            try:
                await db.commit()
            except IntegrityError:
                await db.rollback()
                raise

    async with App(url, tmp_path) as app:
        async with app.transactions.begin() as db:
            await db.execute(text("CREATE TABLE users (id INT PRIMARY KEY)"))
            await db.execute(
                text("CREATE TABLE orders (id INT REFERENCES users DEFERRABLE INITIALLY DEFERRED)")
            )
        with pytest.raises(IntegrityError):
            async with app.transactions.begin() as db:
                await order(db)
        async with app.transactions.begin() as db:
            await db.execute(text("INSERT INTO users VALUES (1)"))
        assert await app.value() == 100


async def test_commit_inside_begin_times_out_if_the_database_is_silent(file, monkeypatch):
    async def commit():
        async with tx.Transactions("shop", store).begin() as db:
            await db.execute(text("SELECT 1"))
            await db.commit()

    await (store := SqlAlchemyStore(file)).open()
    monkeypatch.setattr("rpcfw.transactions.sqlalchemy.TIMEOUT_S", 0.05)
    monkeypatch.setattr(store.engine.dialect, "do_commit", lambda _: await_only(asyncio.Event().wait()))
    with pytest.raises(TimeoutError, match="the database did not reply"):
        await asyncio.wait_for(commit(), timeout=60)
    await store.close()


@pytest.fixture
async def migrated(postgresql):
    """An engine whose search path has the library's tables."""
    store = SqlAlchemyStore(postgresql.new_url())
    await store.open()
    yield store.engine
    await store.close()


@pytest.mark.integration
async def test_is_new_uses_the_tables_of_a_tenant_that_has_them(migrated):
    seen = []
    async with tx.Transactions("shop", SqlAlchemyStore(migrated), lease_s=1000) as app:
        for tenant in "aba":
            async with app.begin() as db:
                schema = await db.scalar(text("SELECT current_schema()")) + tenant
                await db.execute(
                    text(f"CREATE SCHEMA IF NOT EXISTS {schema}; SET LOCAL search_path TO {schema}")
                )
                await (await db.connection()).run_sync(metadata.create_all)
                seen.append(await app.is_new(db, "broadcast"))
    assert seen == [True, True, False]


@pytest.mark.integration
async def test_a_schema_map_does_not_strand_the_messages_on_the_search_path(migrated):
    topic, received = tx.Topic("sold", int), []
    async with AsyncSession(migrated) as db, db.begin():  # release 0.3.0 wrote here, despite the map
        await tx.Transactions("shop", SqlAlchemyStore(migrated)).send(db, topic, 1)
        schema = await db.scalar(text("SELECT current_schema()")) + "_mapped"
        await db.execute(text(f"CREATE SCHEMA {schema}"))
    store = SqlAlchemyStore(migrated.execution_options(schema_translate_map={None: schema}))
    (app := tx.Transactions("shop", store, lease_s=1000)).route(topic, received.append)
    async with app:
        await app.wait_idle(60)
    assert received == [1]


@pytest.mark.integration
async def test_concurrent_first_sends_open_one_connection_outside_the_pool(migrated):
    app, opened = tx.Transactions("shop", SqlAlchemyStore(migrated)), []
    await migrated.dispose()
    event.listen(migrated.sync_engine, "do_connect", lambda *_: opened.append(1))

    async def request(number):
        async with AsyncSession(migrated) as db, db.begin():
            await app.send(db, tx.Topic("sold", int), number)

    await asyncio.gather(*map(request, range(4)))
    assert len(opened) == migrated.pool.checkedin() + 1


async def test_each_commit_inside_begin_covers_the_statements_of_its_connection(url, tmp_path):
    async with App(url, tmp_path) as app:
        with contextlib.suppress(KeyError):
            async with app.transactions.begin() as db:
                connection = await db.connection()
                for _ in range(3):
                    await add(connection, 1)
                    await db.commit()
                await add(connection, 10)
                raise KeyError
        assert await app.value() == 103


async def test_the_session_of_begin_can_be_closed_after_a_commit_and_a_read(url, tmp_path):
    async with App(url, tmp_path) as app:
        async with app.transactions.begin() as db:
            await add(db, 1)
            await db.commit()
            await db.execute(text("SELECT cents FROM account"))
            await db.close()
        assert await app.value() == 101


async def test_an_engine_that_runs_begin_immediate_works_after_a_commit(tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/test.db")
    event.listen(engine.sync_engine, "begin", lambda each: each.exec_driver_sql("BEGIN IMMEDIATE"))
    try:
        async with App(engine, tmp_path) as app:
            async with app.transactions.begin() as db:
                await add(db, 1)
                await db.commit()
                await add(db, 10)
            assert await app.value() == 111
    finally:
        await engine.dispose()


async def test_commit_inside_a_savepoint_and_reset_keep_the_writes(url, tmp_path):
    async with App(url, tmp_path) as app:
        async with app.transactions.begin() as db:
            async with db.begin_nested():
                await add(db, 1)
                await db.commit()
            await add(db, 2)
            await db.reset()
        assert await app.value() == 103


async def test_savepoints_without_statements_do_not_end_the_block(url, tmp_path):
    async with App(url, tmp_path) as app:
        async with app.transactions.begin() as db:
            async with db.begin_nested():
                await db.commit()
            for line in "1", "invalid", "2":
                with contextlib.suppress(ValueError):
                    async with db.begin_nested():
                        await add(db, int(line))
                await db.commit()
        assert await app.value() == 103


@pytest.mark.parametrize("charset", ["utf8", "latin1"])
async def test_a_saga_id_may_be_outside_the_charset_of_a_participant(mariadb, tmp_path, charset):
    id, refunds = "\N{SHOPPING TROLLEY}" * 200, []

    @rpcfw.service
    class Cards:
        @tx.step(external=True, timeout_s=5)
        async def charge(self) -> int:
            return 7

        @tx.compensate(charge)
        async def refund(self, result) -> None:
            refunds.append(result)

    url = mariadb.new_url().replace("?socket=", "?unix_socket=") + f"&charset={charset}"
    shop = tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{tmp_path}/shop.db"))
    async with tx.Transactions("cards", SqlAlchemyStore(url)).serve(Cards()) as server:
        cards = shop.stub(Cards, server.endpoint)
        async with shop, asyncio.timeout(30):
            with pytest.raises(KeyError):
                async with shop.saga(id=id):
                    await cards.charge()
                    raise KeyError
            await shop.wait(id)
    assert refunds == [7]
