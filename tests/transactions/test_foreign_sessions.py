"""Sessions that the application opens itself: with autocommit, on another database, or for a tenant."""

import asyncio
import contextlib
import sqlite3
import subprocess
import sys

import msgpack
import pytest
from sqlalchemy import NullPool, create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata
from tests.examples.transactions.database_servers import SERVERS, Mariadb, Postgresql
from tests.registry.servers import owned

SOLD = tx.Topic("sold", int)
SYNC_DRIVERS = {"sqlite": "sqlite", "postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql"}
on_servers = pytest.mark.parametrize("url", SERVERS, indirect=True)


def async_engine(url, **options):
    return create_async_engine(SqlAlchemyStore(url).engine.url, poolclass=NullPool, **options)


def sync_engine(url, **options):
    parsed = make_url(url)
    return create_engine(
        parsed.set(drivername=SYNC_DRIVERS[parsed.drivername]), poolclass=NullPool, **options
    )


def application(url):
    received = []
    app = tx.Transactions("shop", SqlAlchemyStore(url), lease_s=1000)
    app.route(SOLD, received.append)
    return app, received


async def send(app, engine, number=1):
    async with AsyncSession(engine) as db, db.begin():
        await app.send(db, SOLD, number)


def send_sync(app, engine, number=1):
    with Session(engine) as db, db.begin():
        app.send_sync(db, SOLD, number)


def new_database(url, name):
    """Return the URL of another database on the same server, which has the library's tables."""
    parsed = make_url(url)
    if parsed.drivername != "sqlite":
        with sync_engine(url, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(text(f"CREATE DATABASE {name}"))
        return with_tables(parsed.set(database=name).render_as_string())
    return with_tables(f"{url}.{name}")


def with_tables(url):
    parsed = make_url(url)
    with sync_engine(url).begin() as connection:
        if parsed.drivername == "postgresql":
            connection.execute(text(f"CREATE SCHEMA {parsed.query['options'].partition('=')[2]}"))
        metadata.create_all(connection)
    return url


@pytest.mark.parametrize("source", ["engine", "execution option", "driver"])
async def test_a_session_with_autocommit_is_rejected(url, source):
    of_driver = {"isolation_level": None} if url.startswith("sqlite") else {"autocommit": True}
    options = {
        "engine": {"isolation_level": "AUTOCOMMIT"},
        "execution option": {"execution_options": {"isolation_level": "AUTOCOMMIT"}},
        "driver": {"connect_args": of_driver},
    }[source]
    app, received = application(url)
    async with app:
        with pytest.raises(ValueError, match="without AUTOCOMMIT"):
            await send(app, async_engine(url, **options))
        with pytest.raises(ValueError, match="without AUTOCOMMIT"):
            await asyncio.to_thread(send_sync, app, sync_engine(url, **options))
        async with AsyncSession(async_engine(url, **options)) as db:
            with pytest.raises(ValueError, match="without AUTOCOMMIT"):
                await app.is_new(db, "1")
        async with AsyncSession(async_engine(url)) as db, db.begin():
            assert await app.is_new(db, "1")
            await app.send(db, SOLD, 2)
        await app.wait_idle(60)
    assert received == [2]


@on_servers
async def test_a_session_may_turn_off_the_autocommit_of_its_engine(url):
    app, received = application(url)
    engine = async_engine(url, isolation_level="AUTOCOMMIT")
    async with app:
        await send(app, engine.execution_options(isolation_level="READ COMMITTED"))
        await app.wait_idle(60)
    assert received == [1]


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN IMMEDIATE"])
async def test_sqlite_with_an_explicit_begin_rolls_back(file, begin):
    app, received = application(file)
    engine = async_engine(file.replace("/test.db", "/./test.db"), connect_args={"isolation_level": None})
    event.listen(engine.sync_engine, "begin", lambda connection: connection.exec_driver_sql(begin))
    async with app:
        async with AsyncSession(engine) as db:
            await app.send(db, SOLD, 1)
        await send(app, engine, 2)
        await app.wait_idle(60)
    assert received == [2]


@pytest.mark.parametrize(
    "url", ["sqlite", pytest.param("postgresql", marks=pytest.mark.integration)], indirect=True
)
async def test_a_session_on_another_database_is_rejected(url):
    other = new_database(url, "tenant_database")
    app, _ = application(url)
    async with app:
        with pytest.raises(ValueError, match=r"tenant_database.*a Transactions object for each database"):
            await send(app, async_engine(other))
    unstarted, _ = application(url)
    with pytest.raises(ValueError, match="tenant_database"):
        send_sync(unstarted, sync_engine(other))
    app, received = application(other)
    async with app:
        await send(app, async_engine(other), 2)
        await app.wait_idle(60)
    assert received == [2]


@pytest.mark.slow
@on_servers
async def test_a_database_of_the_same_name_on_another_server_is_rejected(url):
    parsed = make_url(url)
    app, _ = application(url)
    with owned(Postgresql() if parsed.drivername == "postgresql" else Mariadb()) as server:
        await server.start()
        if parsed.drivername == "postgresql":
            other = with_tables(parsed.update_query_dict({"host": str(server.folder)}).render_as_string())
        else:
            other = new_database(f"mysql://test@/?unix_socket={server.folder}/socket", parsed.database)
        async with app:
            with pytest.raises(ValueError, match="a Transactions object for each database"):
                await send(app, async_engine(other))


@on_servers
async def test_a_session_on_another_kind_of_database_is_rejected(url, file):
    app, _ = application(url)
    async with app:
        with pytest.raises(ValueError, match="a Transactions object for each database"):
            await send(app, async_engine(with_tables(file)))


@pytest.mark.integration
@pytest.mark.parametrize("url", ["mariadb"], indirect=True)
async def test_another_database_of_a_mariadb_server_reaches_the_outbox(url):
    other = new_database(url, "tenant_database")
    app, received = application(url)
    async with app:
        await send(app, async_engine(other), 1)
        await asyncio.to_thread(send_sync, application(url)[0], sync_engine(other), 2)
        await app.wait_idle(60)
    assert sorted(received) == [1, 2]


async def test_another_spelling_of_the_database_is_accepted(url):
    parsed = make_url(url)
    if parsed.drivername == "sqlite":
        other = f"sqlite:///file:{parsed.database}?mode=rw&uri=true"
    else:
        other = parsed._replace(database=None)
        if parsed.drivername == "postgresql":
            other = other.update_query_dict({"dbname": parsed.database})
        other = other.render_as_string()
    app, received = application(url)
    async with app:
        await send(app, async_engine(other), 1)
        send_sync(application(url)[0], sync_engine(other), 2)
        await app.wait_idle(60)
    assert sorted(received) == [1, 2]


FIRST_SENDS = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, sqlalchemy.orm
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

app = tx.Transactions("shop", SqlAlchemyStore(sys.argv[1]))
engine = sqlalchemy.create_engine(sys.argv[1].replace("://", "+psycopg://") + "&application_name=web")

def send():
    with sqlalchemy.orm.Session(engine) as db, db.begin():
        app.send_sync(db, tx.Topic("sold", int), 1)

gevent.joinall([gevent.spawn(send) for _ in range(4)], raise_error=True)
engine.dispose()
"""


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_greenlets_compare_their_databases_concurrently(url):
    app, received = application(url)
    async with app:
        await asyncio.to_thread(
            subprocess.run, [sys.executable, "-c", FIRST_SENDS, url], check=True, timeout=60
        )
        await app.wait_idle(60)
    assert received == [1] * 4


async def test_a_sqlite_connection_is_only_tested_for_autocommit_once(file):
    app, _ = application(with_tables(file))
    engine, statements = create_engine(file), []
    event.listen(engine, "before_cursor_execute", lambda _, __, sql, *___: statements.append(sql.split()[0]))
    for _ in range(2):
        with Session(engine) as db:
            app.send_sync(db, SOLD, 1)
    assert statements == ["DELETE", "INSERT", "INSERT"]
    with Session(engine) as db:
        assert db.scalar(text("SELECT count(*) FROM rpcfw_outbox")) == 0
    with pytest.raises(ValueError, match="without AUTOCOMMIT"):
        send_sync(app, engine.execution_options(isolation_level="AUTOCOMMIT"))
    engine.dispose()


def test_an_unstarted_store_accepts_a_creator_whose_session_has_locked_the_file(file):
    path = make_url(with_tables(file)).database
    app, _ = application(f"sqlite:///file:{path}?uri=true")
    engine = create_engine("sqlite://", creator=lambda: sqlite3.connect(path), poolclass=NullPool)
    with Session(engine) as db, db.begin():
        db.execute(text("DELETE FROM rpcfw_outbox"))
        assert app.send_sync(db, SOLD, 1)


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_role_that_may_only_send_is_accepted(url):
    app, received = application(url)
    async with app:
        async with app.begin() as db:
            schema = await db.scalar(text("SELECT current_schema()"))
            await db.execute(text(f"CREATE ROLE sender LOGIN; GRANT USAGE ON SCHEMA {schema} TO sender"))
            await db.execute(text("GRANT INSERT ON rpcfw_outbox TO sender"))
            await db.execute(text("GRANT USAGE ON rpcfw_outbox_number_seq TO sender"))
        await send(app, async_engine(url.replace("test@", "sender@") + "&application_name=sender"))
        await app.wait_idle(60)
    assert received == [1]


async def is_new(app, schema, id="1", *, placeholder=None):
    engine = app._store.engine
    if schema:
        engine = engine.execution_options(schema_translate_map={placeholder: schema})
    async with AsyncSession(engine) as db, db.begin():
        return await app.is_new(db, id)


@pytest.mark.parametrize("placeholder", [None, "tenant"])
async def test_each_schema_has_its_own_message_ids(url, placeholder):
    app, _ = application(url)
    async with app:
        for id, schemas in {"1": ("north", "south", ""), b"2": ("", "north", "south")}.items():
            for expected in (True, False):
                for schema in schemas:
                    assert await is_new(app, schema, id, placeholder=placeholder) == expected


async def test_concurrent_consumers_process_a_message_once_for_each_tenant(url):
    app, _ = application(url)
    schemas = ["north", "south", "west"] * 3
    async with app:
        results = await asyncio.gather(*(is_new(app, schema) for schema in schemas))
    processed = [schema for schema, result in zip(schemas, results, strict=True) if result]
    assert sorted(processed) == ["north", "south", "west"]


async def store_plain_row(app, schemas):
    """Store the row whose key has no schema, as the tenant with these `schemas` wrote it. None is any tenant."""
    await is_new(app, "")
    async with app.begin() as db:
        update = text("UPDATE rpcfw_steps SET arguments = :arguments WHERE transaction_id = '1'")
        await db.execute(update, {"arguments": schemas and msgpack.packb(schemas)})


async def test_a_stored_id_that_names_no_writer_counts_for_every_tenant(url):
    app, _ = application(url)
    async with app:
        await store_plain_row(app, None)
        assert [await is_new(app, schema) for schema in ("north", "south", "")] == [False] * 3


async def test_a_tenant_writes_one_row_for_a_message(file):
    app, _ = application(file)
    async with app:
        await is_new(app, "north")
        async with app.begin() as db:
            assert await db.scalar(text("SELECT count(*) FROM rpcfw_steps WHERE transaction_id = '1'")) == 1


async def test_an_id_outlives_the_record_of_the_tenant_that_received_it_first(file):
    app, _ = application(file)
    async with app:
        await store_plain_row(app, ["north"])
        async with app.begin() as db:
            await db.execute(text("UPDATE rpcfw_steps SET delete_at = 0"))
        assert [await is_new(app, "south"), await is_new(app, "")] == [True, True]
        async with app.begin() as db:
            await db.execute(text("DELETE FROM rpcfw_steps WHERE delete_at = 0"))
        assert [await is_new(app, "south"), await is_new(app, "")] == [False, False]


@on_servers
async def test_tenants_on_the_search_path_that_share_the_tables_have_their_own_message_ids(url):
    select = "SET search_path TO" if url.startswith("postgresql") else "USE"
    app, _ = application(url)
    seen = []
    async with app:
        for schema in ("shared_north", "shared_south", "shared_north"):
            async with AsyncSession(async_engine(url)) as db, db.begin():
                await db.execute(text(f"CREATE SCHEMA IF NOT EXISTS {schema}"))
                await db.execute(text(f"{select} {schema}"))
                seen.append(await app.is_new(db, "1"))
    assert seen == [True, True, False]


async def is_new_with(app, engine, schema_map, selected=None):
    async with AsyncSession(engine.execution_options(schema_translate_map=schema_map)) as db, db.begin():
        if selected:
            await db.execute(text(f"CREATE SCHEMA IF NOT EXISTS {selected}"))
            await db.execute(text(f"{'USE' if engine.name == 'mysql' else 'SET search_path TO'} {selected}"))
        return await app.is_new(db, "1")


@on_servers
async def test_a_map_that_selects_the_same_schemas_is_the_same_tenant(url):
    engine = async_engine(url)
    app, _ = application(url)
    async with app:
        assert await is_new_with(app, engine, {})
        assert not await is_new_with(
            app, engine, {None: engine.dialect.default_schema_name, "audit": "audit"}
        )
        assert await is_new_with(app, engine, {}, "same_north")
        assert not await is_new_with(app, engine, {None: "same_north"})


async def test_an_entry_of_the_map_of_the_store_selects_no_tenant(url):
    seen = []
    for shared in ({}, {"audit": "audit_v2"}):
        engine = async_engine(url, execution_options={"schema_translate_map": shared})
        async with application(engine)[0] as app:
            seen.append(await is_new_with(app, engine, {**shared, "tenant": "north"}))
    assert seen == [True, False]


@on_servers
async def test_a_store_with_a_mapped_schema_distinguishes_tenants_on_the_search_path(url):
    with sync_engine(url).begin() as connection:
        connection.execute(text("CREATE SCHEMA library"))
    mapped = {None: "library"}
    engine = async_engine(url, execution_options={"schema_translate_map": mapped})
    async with application(engine)[0] as app:
        for expected in (True, False):
            for schema in ("mapped_north", "mapped_south", None):
                assert await is_new_with(app, engine, mapped, schema) == expected


@pytest.mark.parametrize(
    "url", ["sqlite", pytest.param("postgresql", marks=pytest.mark.integration)], indirect=True
)
async def test_only_one_consumer_without_a_tenant_processes_the_id_of_a_tenant(url):
    app, _ = application(url)
    async with app:
        await store_plain_row(app, ["north"])
        assert sum(await asyncio.gather(*(is_new(app, "") for _ in range(4)))) == 1


async def test_a_duplicate_needs_one_statement_on_sqlite(file):
    app, _ = application(with_tables(file))
    statements = []
    await is_new(app, "")
    event.listen(
        app._store.engine.sync_engine, "before_cursor_execute", lambda *each: statements.append(each)
    )
    assert not await is_new(app, "")
    await app._store.close()
    assert len(statements) == 1


async def test_a_rollback_forgets_the_id_of_a_tenant(url):
    app, _ = application(url)
    async with app:
        engine = app._store.engine.execution_options(schema_translate_map={None: "north"})
        with contextlib.suppress(KeyError):
            async with AsyncSession(engine) as db, db.begin():
                await app.is_new(db, "1")
                raise KeyError
        assert await is_new(app, "north")
