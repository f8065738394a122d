"""Sagas and the outbox behind a real pgbouncer in transaction mode."""

import asyncio
import uuid

import psycopg
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from rpcfw import transactions as tx
from tests.faults.saga_network import Pgbouncer, url_of
from tests.registry.servers import owned
from tests.transactions.shop import App, Order, eventually

pytestmark = pytest.mark.integration
DEPOSITS = tx.Topic("deposits", int)
CUSTOMERS, ROUNDS = 4, 6  # psycopg prepares a statement after it has run five times on a connection


@pytest.fixture
async def pooled_url(postgresql):
    database = f"pooled_{uuid.uuid4().hex}"
    with psycopg.connect(postgresql.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {database}")
    with owned(Pgbouncer(postgresql, pool_size=2)) as pgbouncer:
        await pgbouncer.start()
        yield url_of(pgbouncer, database)


async def trade(database, folder):
    """Commit sagas, abort sagas and send messages on more connections than pgbouncer has, and check the balance."""
    app = App(database, folder)
    app.transactions.route(DEPOSITS, app.stub.deposit)

    async def buy():
        for _ in range(ROUNDS):
            async with app.saga():
                await app.stub.pay(Order(cents=3))
            async with app.transactions.begin() as db:
                await app.transactions.send(db, DEPOSITS, 1)
        async with app.aborted() as id:
            await app.stub.pay(Order(cents=50))
        assert (await app.wait(id)).is_finished

    async def is_delivered():
        return not await app.value("SELECT count(*) FROM rpcfw_outbox")

    async with app:
        for error in await asyncio.gather(*(buy() for _ in range(CUSTOMERS)), return_exceptions=True):
            if error is not None:
                raise error
        await eventually(is_delivered)
        assert await app.value() == 100 - 2 * CUSTOMERS * ROUNDS


async def trade_with_engine(url, folder, **options):
    engine = create_async_engine(url.replace("postgresql:", "postgresql+psycopg:"), **options)
    try:
        await trade(engine, folder)
    finally:
        await engine.dispose()


async def test_a_plain_url_works(pooled_url, tmp_path, caplog):
    await trade(pooled_url, tmp_path)
    assert "prepared statement" not in caplog.text


async def test_an_engine_without_prepared_statements_works(pooled_url, tmp_path, caplog):
    await trade_with_engine(pooled_url, tmp_path, connect_args={"prepare_threshold": None})
    assert "prepared statement" not in caplog.text


async def test_a_default_engine_works(pooled_url, tmp_path, caplog):
    await trade_with_engine(pooled_url, tmp_path)
    assert "prepared statement" not in caplog.text
