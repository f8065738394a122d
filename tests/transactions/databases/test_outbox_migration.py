"""Tables that lack the column `rpcfw_outbox.layouts`."""

import asyncio
import re

import pytest
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

from rpcfw import transactions as tx
from rpcfw.transactions._store import now_ms
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata
from tests.transactions.test_foreign_sessions import (
    application,
    async_engine,
    on_servers,
    send,
    send_sync,
    sync_engine,
)
from tests.transactions.test_stores import Minimal

pytestmark = pytest.mark.scenarios
SEND_WITHOUT_COLUMN = text(
    "INSERT INTO rpcfw_outbox (id, application, format, topic, message_key, body, sent_at, due_at, error) "
    "VALUES (:id, 'shop', 1, 'sold', :id, :body, :now, 0, '')"
)


def message(number):
    return {"id": f"{number:032x}", "body": bytes([number]), "now": now_ms()}


@pytest.fixture
def engine(url):
    """An engine whose outbox lacks the column."""
    engine = sync_engine(url)
    with engine.begin() as connection:
        if engine.name == "sqlite":
            connection.execute(text("PRAGMA journal_mode = WAL"))
        metadata.create_all(connection)
        connection.execute(text("ALTER TABLE rpcfw_outbox DROP COLUMN layouts"))
    return engine


def follow_advice(engine, advice):
    with engine.begin() as connection:
        connection.execute(text(re.search("`(ALTER .*)`", advice)[1]))


async def start(store):
    async with tx.Transactions("shop", store):
        pass


async def deliver(url):
    app, received = application(url)
    app._store._create_tables = False
    async with app:
        await app.wait_idle(60)
    return sorted(received)


def alterations_of(store):
    """Return a queue that gets an item whenever the store tries to alter a table."""
    attempts = asyncio.Queue()

    @event.listens_for(store.engine.sync_engine, "before_cursor_execute")
    def note(connection, cursor, statement, *_):
        if "ALTER TABLE" in statement:
            attempts.put_nowait(statement)

    return attempts


async def test_workers_that_start_together_add_the_column_and_keep_the_messages(url, engine):
    with engine.begin() as connection:
        connection.execute(SEND_WITHOUT_COLUMN, message(1))
    await asyncio.gather(*(start(SqlAlchemyStore(url)) for _ in range(4)))
    with engine.begin() as connection:
        connection.execute(SEND_WITHOUT_COLUMN, message(2))
    assert await deliver(url) == [1, 2]


@on_servers
async def test_the_migration_outlasts_an_open_transaction_and_lets_senders_pass(url, engine, monkeypatch):
    monkeypatch.setattr("rpcfw.transactions.sqlalchemy._MIGRATION_PERIOD_S", 0.1)
    stores = [SqlAlchemyStore(url) for _ in range(2)]
    attempts = alterations_of(stores[0])
    async with asyncio.TaskGroup() as workers:
        with engine.begin() as open_transaction:
            open_transaction.execute(SEND_WITHOUT_COLUMN, message(1))
            for store in stores:
                workers.create_task(start(store))
            await attempts.get()
            async with AsyncSession(async_engine(url)) as sender, sender.begin():
                await sender.execute(SEND_WITHOUT_COLUMN, message(2))
            await attempts.get()
    assert await deliver(url) == [1, 2]


@on_servers
async def test_a_transaction_that_stays_open_stops_the_start(url, engine, monkeypatch):
    monkeypatch.setattr("rpcfw.transactions.sqlalchemy._MIGRATION_S", 0)
    with engine.begin() as open_transaction:
        open_transaction.execute(SEND_WITHOUT_COLUMN, message(1))
        with pytest.raises(ValueError, match="lacks the column layouts") as refusal:
            await start(SqlAlchemyStore(url))
    follow_advice(engine, str(refusal.value))
    assert await deliver(url) == [1]


@pytest.mark.parametrize("tool", ["alembic", "the named statement"])
async def test_an_application_with_its_own_migrations_starts_after_one(url, engine, tool):
    with pytest.raises(ValueError, match="lacks the column layouts") as refusal:
        await start(SqlAlchemyStore(url, create_tables=False))
    if tool == "alembic":
        with engine.begin() as connection:
            context = MigrationContext.configure(connection)
            [table] = produce_migrations(context, metadata).upgrade_ops.ops
            [change] = table.ops
            Operations(context).invoke(change)
    else:
        follow_advice(engine, str(refusal.value))
    await start(SqlAlchemyStore(url, create_tables=False))
    with engine.connect() as connection:
        context = MigrationContext.configure(connection)
        assert produce_migrations(context, metadata).upgrade_ops.is_empty()


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_a_custom_store_is_told_the_statement(url, engine):
    store = Minimal(SqlAlchemyStore(url, create_tables=False))
    with pytest.raises(ValueError, match="lacks the column layouts") as refusal:
        await start(store)
    follow_advice(engine, str(refusal.value))
    await start(store)


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_role_that_cannot_alter_the_table_is_told_the_statement_at_once(url, engine):
    with engine.begin() as connection:
        schema = connection.scalar(text("SELECT current_schema()"))
        connection.execute(text(f"CREATE ROLE no_owner LOGIN; GRANT ALL ON SCHEMA {schema} TO no_owner"))
        connection.execute(text(f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO no_owner"))
    store = SqlAlchemyStore(url.replace("test@", "no_owner@"))
    attempts = alterations_of(store)
    with pytest.raises(ValueError, match="lacks the column layouts") as refusal:
        await start(store)
    assert attempts.qsize() == 1
    follow_advice(engine, str(refusal.value))
    await start(store)


@pytest.mark.parametrize("session", ["async", "sync"])
async def test_a_sender_that_never_starts_is_told_the_statement(url, engine, session):
    app = tx.Transactions("shop", SqlAlchemyStore(async_engine(url)))

    async def sell():
        if session == "sync":
            send_sync(app, engine)
        else:
            await send(app, async_engine(url))

    with pytest.raises(DBAPIError) as failure:
        await sell()
    [note] = failure.value.__notes__
    follow_advice(engine, note)
    await sell()
    assert await deliver(url) == [1]
