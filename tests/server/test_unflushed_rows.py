"""A row that only gets its values in the commit's flush is checked between that flush and the commit."""

import pydantic
import pytest
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from rpcfw.middleware import around
from tests.server.test_early_encoding import holding
from tests.server.test_results import call, service_of
from tests.support.one_tenant import one_tenant_cache


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str | None] = orm.mapped_column(unique=True)


class View(pydantic.BaseModel, from_attributes=True):
    id: int
    name: str


@pytest.fixture
def engine(tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/rows.db")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def saved(engine):
    with orm.Session(engine) as session:
        return [*session.scalars(sqlalchemy.select(Row.name))]


def adding(name, provider):
    def add(session):
        session.add(row := Row(name=name))
        return row

    return service_of(View, add, provider)


async def outcome(*arguments):
    """Return the result of a call, or the name of its error code."""
    try:
        reply = await call(*arguments)
    except rpcfw.RpcError as error:
        return error.code.name
    return reply.get("code", reply)


@pytest.mark.parametrize("kind", ["sync", "thread", "async"])
@pytest.mark.parametrize(
    ("scheme", "middleware"),
    [("tcp", None), ("http", None), ("grpc", None), ("tcp", lambda: holding), ("tcp", one_tenant_cache)],
)
async def test_only_a_valid_row_is_committed(engine, kind, scheme, middleware, caplog):
    async def on_loop():
        with orm.Session(engine) as session, session.begin():
            yield session

    def in_thread():
        with orm.Session(engine) as session:
            yield session
            session.commit()

    async def with_async_session():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        try:
            async with AsyncSession(async_engine) as session, session.begin():
                yield session
        finally:
            await async_engine.dispose()

    async def add(name):
        provider = {"sync": on_loop, "thread": in_thread, "async": with_async_session}[kind]
        return await outcome(adding(name, provider), scheme, [middleware()] if middleware else [])

    assert await add(None) == "INTERNAL"
    assert "returned an invalid value" in caplog.text
    assert saved(engine) == []
    assert await add("ada") == {"id": 1, "name": "ada"}
    assert saved(engine) == ["ada"]


async def test_an_around_does_not_commit_an_invalid_row(engine, caplog):
    @around
    async def commit(call):
        with session.begin():
            yield

    with orm.Session(engine) as session:
        assert await outcome(adding(None, lambda: session), "tcp", [commit]) == "INTERNAL"
        assert await outcome(adding("ada", lambda: session), "tcp", [commit]) == {"id": 1, "name": "ada"}
    assert "returned an invalid value" in caplog.text
    assert saved(engine) == ["ada"]


async def test_exit_code_can_complete_the_row_and_translate_errors_of_the_flush(engine):
    async def provide():
        with orm.Session(engine) as session:
            yield session
            (row,) = session.new
            session.flush()
            row.name = "ada"
            try:
                session.commit()
            except IntegrityError:
                raise rpcfw.RpcError(rpcfw.Code.ALREADY_EXISTS, "the name is taken") from None

    service = adding(None, provide)
    assert [await outcome(service), await outcome(service)] == [{"id": 1, "name": "ada"}, "ALREADY_EXISTS"]


async def test_exit_code_can_commit_other_rows_after_a_rollback(engine, caplog):
    async def provide():
        with orm.Session(engine) as session:
            yield session
            try:
                session.commit()
            except rpcfw.RpcError:
                session.rollback()
                session.add(Row(name="failure"))
                session.commit()
                raise

    assert await outcome(adding(None, provide)) == "INTERNAL"
    assert "returned an invalid value" in caplog.text
    assert saved(engine) == ["failure"]


async def test_a_commit_after_the_call_is_not_checked(engine, caplog):
    async def provide():
        yield session

    with orm.Session(engine) as session:
        assert await outcome(adding(None, provide)) == "INTERNAL"
        assert "returned an invalid value" in caplog.text
        session.commit()
    assert saved(engine) == [None]


def in_savepoint(session):
    with session.begin():
        with session.begin_nested():
            yield
        session.get(Row, 1).name = "final"


def in_savepoint_with_an_open_one(session):
    with session.begin():
        with session.begin_nested():
            session.begin_nested()
            yield
        session.get(Row, 1).name = "final"


def in_two_commits(session):
    yield
    session.commit()
    session.get(Row, 1).name = "final"
    session.commit()


def in_later_listener(session):
    yield
    sqlalchemy.event.listen(session, "before_commit", lambda _: setattr(session.get(Row, 1), "name", "final"))
    session.commit()


def in_third_flush(session):
    names = [None, "final"]

    @sqlalchemy.event.listens_for(session, "after_flush_postexec")
    def rename(*_):
        if names:
            session.get(Row, 1).name = names.pop(0)

    yield
    session.commit()


@pytest.mark.parametrize("middleware", [None, one_tenant_cache])
@pytest.mark.parametrize(
    ("name", "change", "expires"),
    [
        (None, in_savepoint, True),
        (None, in_savepoint_with_an_open_one, True),
        ("draft", in_savepoint, True),
        ("draft", in_third_flush, True),
        ("draft", in_two_commits, False),
        ("draft", in_later_listener, False),
    ],
)
async def test_the_reply_has_the_final_values(engine, name, change, expires, middleware):
    def provide():
        with orm.Session(engine, expire_on_commit=expires) as session:
            for _ in change(session):
                yield session

    reply = await outcome(adding(name, provide), "tcp", [middleware()] if middleware else [])
    assert reply == {"id": 1, "name": "final"}
    assert saved(engine) == ["final"]


@pytest.mark.parametrize("savepoints", [1, 2])
async def test_a_commit_with_an_open_savepoint_checks_the_row(engine, savepoints, caplog):
    # Without BEGIN, SQLite commits when the first savepoint is released.
    sqlalchemy.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))

    def provide():
        with orm.Session(engine) as session, session.begin():
            for _ in range(savepoints):
                session.begin_nested()
            yield session

    assert await outcome(adding(None, provide), "tcp", []) == "INTERNAL"
    assert "returned an invalid value" in caplog.text
    assert saved(engine) == []
    assert await outcome(adding("ada", provide), "tcp", []) == {"id": 1, "name": "ada"}


async def test_an_expired_row_is_returned_from_an_async_session_that_stays_open(engine):
    async def provide():
        yield session
        await session.commit()

    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(async_engine) as session:
        reply = await outcome(adding("ada", provide), "tcp", [])
    await async_engine.dispose()
    assert reply == {"id": 1, "name": "ada"}


async def test_a_middleware_can_reload_the_row_from_an_async_session_that_stays_open(engine):
    async def provide():
        yield session
        await session.commit()

    def reloading(handler):
        async def reload(call):
            await session.refresh(row := await handler(call))
            return row

        return reload

    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(async_engine) as session:
        reply = await outcome(adding("ada", provide), "tcp", [reloading])
    await async_engine.dispose()
    assert reply == {"id": 1, "name": "ada"}
