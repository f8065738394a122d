"""Ways to use a session that must not separate a step's changes from its record."""

import asyncio
import contextlib

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import SESSION, App, add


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


@pytest.mark.parametrize("body", [catches_an_error, leaves_a_savepoint_open, begins])
async def test_saga_commits_only_with_the_changes_of_its_step(url, tmp_path, body):
    is_rolled_back = body is catches_an_error and url.startswith("postgresql")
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


@pytest.mark.integration
async def test_caught_deadlock_on_mariadb_fails_the_step(mariadb, tmp_path):
    both = asyncio.Barrier(2)

    async def body(db, amounts):
        with contextlib.suppress(DBAPIError):
            await db.execute(text("UPDATE counter SET n = n + 1 WHERE id = :id"), {"id": amounts[0]})
            await both.wait()
            await db.execute(text("UPDATE counter SET n = n + 1 WHERE id = :id"), {"id": amounts[1]})
        await add(db, -sum(amounts))

    async def order(amounts):
        with contextlib.suppress(tx.Aborted):
            async with app.aborted() as id:
                await app.stub.debit(amounts)
        await app.wait(id)

    async with App(mariadb.new_url().replace("?socket=", "?unix_socket="), tmp_path, Bank(body)) as app:
        async with app.transactions.begin() as db:
            await db.execute(text("CREATE TABLE counter (id INTEGER PRIMARY KEY, n INTEGER)"))
            await db.execute(text("INSERT INTO counter VALUES (1, 0), (2, 0)"))
        await asyncio.gather(order([1, 2]), order([2, 1]))
        assert await app.value() == 100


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
    engine = create_async_engine(SqlAlchemyStore(url).engine.url, pool_size=1, max_overflow=0, pool_timeout=1)
    async with tx.Transactions("shop", SqlAlchemyStore(engine)) as app, engine.connect():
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
    app, unopened = (tx.Transactions("shop", SqlAlchemyStore(own)) for _ in range(2))
    app.route(topic, received.append)
    async with app:
        async with AsyncSession(engine) as db, db.begin():
            await db.execute(text("SET LOCAL search_path TO tenant"))
            await app.send(db, topic, 1, key="key")
            await unopened.send(db, topic, 2, key="key")
        await app.wait_idle(60)
    await engine.dispose()
    assert received == [1, 2]
