"""The method in the record of a step, and the migration that adds its column."""

import asyncio
import re

import pytest
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.schema import CreateSchema

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._held import held_steps
from rpcfw.transactions._store import new_id
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata
from tests.transactions.shop import SESSION, App, Shop, add
from tests.transactions.test_foreign_sessions import async_engine, on_servers, sync_engine


async def hold(app):
    """Reserve 30 cents for a transaction that no coordinator knows, and return the branch."""
    branch = new_id()
    async with rpcfw.connect(app.address) as client:
        forgotten = {"saga-id": "order", "saga-step": f"reservation {branch}"}
        await rpcfw.with_options(client.stub(Shop), metadata=forgotten).hold(30)
    return branch


async def undo(app, branch, step):
    async with rpcfw.connect(app.address) as client:
        return await client.stub(branches_of("Shop")).act("order", branch, step, "undo")


async def held_methods(app):
    return [step.method for step in await held_steps(app.store)]


async def test_only_the_method_of_a_reservation_releases_it(url, tmp_path):
    async with App(url, tmp_path) as app:
        branch = await hold(app)
        with pytest.raises(rpcfw.RpcError, match="pass step=Shop/hold"):
            await undo(app, branch, "Shop/mail")
        assert await held_methods(app) == ["Shop/hold"]
        assert await undo(app, branch, "Shop/hold") == "found"
        assert await app.value() == 100


@rpcfw.service("Shop")
class Renamed:
    @tx.reservation(formerly=["hold"])
    async def reserve(self, cents: int, db: AsyncSession = SESSION) -> None: ...

    @tx.confirm(reserve)
    async def keep(self) -> None: ...

    @tx.cancel(reserve)
    async def release(self, cents: int, db: AsyncSession = SESSION) -> None:
        await add(db, cents)


async def test_a_renamed_reservation_is_released_by_either_name(file, tmp_path):
    async with App(file, tmp_path) as app:
        branches = {"Shop/hold": await hold(app), "Shop/reserve": await hold(app)}
    async with App(file, tmp_path, Renamed()) as app:
        for step, branch in branches.items():
            await undo(app, branch, step)
        assert await app.value() == 100


@rpcfw.service("Outlet")
class Outlet(Shop):
    pass


async def test_an_inherited_reservation_is_released(file, tmp_path):
    async with App(file, tmp_path, Outlet()) as app:
        async with app.aborted() as id:
            await app.stub.hold(30)
        await app.transactions.wait_idle(20)
        assert ((await app.wait(id)).error, await app.value()) == ("", 100)


@pytest.fixture
def engine(url):
    """An engine whose tables lack the column."""
    engine = sync_engine(url)
    with engine.begin() as connection:
        metadata.create_all(connection)
        connection.execute(text("ALTER TABLE rpcfw_steps DROP COLUMN method"))
    return engine


def without_migration(url, folder):
    app = App(url, folder)
    app.store._create_tables = False
    return app


async def test_workers_that_start_together_add_the_column(url, engine, tmp_path, caplog):
    stores = [SqlAlchemyStore(url) for _ in range(3)]
    if engine.name == "sqlite":
        with engine.connect() as connection:
            connection.execute(text("PRAGMA journal_mode = WAL"))
    await asyncio.gather(*(store.open() for store in stores))
    await asyncio.gather(*(store.close() for store in stores))
    async with without_migration(url, tmp_path) as app:
        await hold(app)
        assert await held_methods(app) == ["Shop/hold"]
    assert "ALTER TABLE" not in caplog.text


@pytest.mark.parametrize("tool", ["alembic", "the logged statement"])
async def test_steps_work_before_and_after_a_migration_of_the_application(
    url, engine, tmp_path, caplog, tool
):
    async with without_migration(url, tmp_path) as app:
        old = await hold(app)
        await undo(app, await hold(app), "Shop/hold")
        assert await held_methods(app) == [None]
    with engine.begin() as connection:
        if tool == "alembic":
            options = {"include_name": lambda name, *_: name != "account"}
            context = MigrationContext.configure(connection, opts=options)
            [table] = produce_migrations(context, metadata).upgrade_ops.ops
            [change] = table.ops
            Operations(context).invoke(change)
        else:
            connection.execute(text(re.search("`(ALTER .*)`", caplog.text)[1]))
    async with without_migration(url, tmp_path) as app:
        await hold(app)
        assert await held_methods(app) == [None, "Shop/hold"]
        await undo(app, old, "Shop/hold")
        assert await app.value() == 70


@on_servers
async def test_the_logged_statement_names_a_mapped_schema(url, tmp_path, caplog):
    options = {"execution_options": {"schema_translate_map": {None: "Mapped Steps"}}}
    with sync_engine(url, **options).begin() as connection:
        connection.execute(CreateSchema("Mapped Steps"))
        metadata.create_all(connection)
        schema = connection.dialect.identifier_preparer.quote_schema("Mapped Steps")
        connection.execute(text(f"ALTER TABLE {schema}.rpcfw_steps DROP COLUMN method"))
    async with without_migration(async_engine(url, **options), tmp_path):
        pass
    with sync_engine(url).begin() as connection:
        connection.execute(text(re.search("`(ALTER .*)`", caplog.text)[1]))
    async with without_migration(async_engine(url, **options), tmp_path) as app:
        await hold(app)
        assert await held_methods(app) == ["Shop/hold"]


@on_servers
async def test_an_open_transaction_postpones_the_migration(url, engine, tmp_path, caplog):
    with engine.begin() as connection:
        connection.execute(text("SELECT * FROM rpcfw_steps"))
        async with App(url, tmp_path) as app:
            await hold(app)
    assert "ALTER TABLE" in caplog.text
    async with App(url, tmp_path) as app:
        await hold(app)
        assert await held_methods(app) == [None, "Shop/hold"]


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_role_that_cannot_alter_the_table_runs_steps(url, engine, tmp_path, caplog):
    with engine.begin() as connection:
        schema = connection.scalar(text("SELECT current_schema()"))
        connection.execute(text(f"CREATE ROLE worker LOGIN; GRANT ALL ON SCHEMA {schema} TO worker"))
        connection.execute(text(f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO worker"))
    async with App(url.replace("test@", "worker@"), tmp_path) as app:
        await undo(app, await hold(app), "Shop/hold")
        assert await app.value() == 100
    assert "ALTER TABLE" in caplog.text


async def test_an_application_without_steps_does_not_need_the_column(url, engine, caplog):
    async with tx.Transactions("shop", SqlAlchemyStore(url, create_tables=False)) as app, app.begin() as db:
        assert await app.is_new(db, "1")
    assert "ALTER TABLE" not in caplog.text
