"""Some drivers, such as asyncpg, report an outage with OSError instead of a database error."""

import socket

import pytest
from sqlalchemy import TypeDecorator, event, literal, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.types import Integer

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._context import MESSAGE_KEY, current_context
from tests.transactions.shop import SESSION, App, add
from tests.transactions.test_foreign_sessions import async_engine

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Account:
    def __init__(self, body=None):
        self.body = body
        self.runs = 0

    @tx.inbox()
    async def deposit(self, db: AsyncSession = SESSION) -> None:
        self.runs += 1
        await add(db, 5)
        if self.body:
            await self.body(db)


def deposit(app):
    return rpcfw.with_options(app.stub, metadata={MESSAGE_KEY: "1"}).deposit()


def fail_in_steps(engine, name, errors):
    """Make an operation of the driver raise an error while `errors` has one, but not in the background work."""

    def fail(*_):
        if errors and current_context.get() is not None:
            raise errors[0]

    event.listen(engine.sync_engine, name, fail)


@pytest.mark.parametrize("error", [ConnectionRefusedError, FileNotFoundError, socket.gaierror, TimeoutError])
async def test_a_failed_connection_is_unavailable(file, tmp_path, caplog, error):
    engine = async_engine(file)
    fail_in_steps(engine, "do_connect", errors := [error])
    async with App(engine, tmp_path, Account()) as app:
        with pytest.raises(rpcfw.RpcError) as failure:
            await deposit(app)
        assert failure.value.code is rpcfw.Code.UNAVAILABLE
        errors.clear()
        await deposit(app)
        assert await app.value() == 105
    assert error.__name__ in caplog.text


async def test_a_step_runs_again_after_a_lost_connection(file, tmp_path):
    async def lose_the_connection_once(db):
        if app.service.runs == 1:
            errors.append(ConnectionResetError)
            try:
                await add(db, 1)
            finally:
                errors.clear()

    engine = async_engine(file)
    fail_in_steps(engine, "do_execute", errors := [])
    async with App(engine, tmp_path, Account(lose_the_connection_once)) as app:
        await deposit(app)
        assert (app.service.runs, await app.value()) == (2, 105)


async def test_a_connection_that_is_lost_on_every_attempt_is_unavailable(file, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("rpcfw.transactions._store._ATTEMPTS", 2)
    engine = async_engine(file)
    fail_in_steps(engine, "do_execute", [BrokenPipeError])
    async with App(engine, tmp_path, Account()) as app:
        with pytest.raises(rpcfw.RpcError) as failure:
            await deposit(app)
    assert failure.value.code is rpcfw.Code.UNAVAILABLE
    assert "cannot reach its database" in caplog.text


class FromFile(TypeDecorator):
    impl = Integer
    cache_ok = True

    def process_bind_param(self, value, dialect):
        raise FileNotFoundError("key.pem")


async def calls_another_service(db):
    raise ConnectionRefusedError


async def binds_a_value(db):
    await db.execute(select(literal(1, FromFile())))


@pytest.mark.parametrize("body", [calls_another_service, binds_a_value])
async def test_an_os_error_of_the_application_is_not_an_outage_of_the_database(file, tmp_path, caplog, body):
    async with App(file, tmp_path, Account(body)) as app:
        with pytest.raises(rpcfw.RpcError) as failure:
            await deposit(app)
        assert (failure.value.code, app.service.runs) == (rpcfw.Code.UNKNOWN, 1)
    assert "cannot reach its database" not in caplog.text
