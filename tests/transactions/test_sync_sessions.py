"""The outbox with a sync SQLAlchemy `Session`."""

import asyncio

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import await_only

from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata

SOLD = tx.Topic("sold", int)


@pytest.fixture
def engine(url):
    engine = create_engine(
        url.replace("mysql:", "mysql+pymysql:").replace("postgresql:", "postgresql+psycopg:")
    )
    metadata.create_all(engine)
    yield engine
    engine.dispose()


async def test_committed_messages_are_delivered_in_order(url, engine):
    app = tx.Transactions("shop", SqlAlchemyStore(url))
    app.route(SOLD, (received := []).append)

    def sell(number):
        db = scoped_session(sessionmaker(engine))
        app.send_sync(db, SOLD, -1)
        db.rollback()
        if engine.name == "postgresql":
            db.execute(text("SET LOCAL search_path = tenant"))
        app.send_sync(db, SOLD, number, key="tea")
        db.commit()
        db.remove()

    await asyncio.to_thread(sell, 1)  # before the start, and without an event loop
    with Session(engine) as db, db.begin():
        await app.send(db, SOLD, 2, key="tea")
        assert [await app.is_new(db, "message") for _ in range(2)] == [True, False]
    async with app:
        await asyncio.to_thread(sell, 3)
        await app.wait_idle(60)
    assert received == [1, 2, 3]


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_the_wrong_method_names_the_right_one(url, engine):
    app = tx.Transactions("shop", SqlAlchemyStore(url))
    with pytest.raises(RuntimeError, match="use send_sync"), Session(engine) as db, db.begin():
        app.send(db, SOLD, 1)
    with pytest.raises(TypeError, match=r"await transactions\.send"):
        app.send_sync(AsyncSession(), SOLD, 1)
    with pytest.raises(TypeError, match="got Engine"):
        app.send_sync(engine, SOLD, 1)


def test_a_session_that_cannot_roll_back_is_rejected(file):
    app = tx.Transactions("shop", SqlAlchemyStore(file))
    engine = create_engine(file, isolation_level="AUTOCOMMIT")
    with pytest.raises(ValueError, match="without AUTOCOMMIT"), Session(engine) as db:
        app.send_sync(db, SOLD, 1)
    engine.dispose()


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_a_read_only_error_of_the_application_renews_the_pool(url, engine):
    app = tx.Transactions("shop", SqlAlchemyStore(url))
    delete = text("DELETE FROM rpcfw_outbox")
    with Session(engine) as db, db.begin():
        app.send_sync(db, SOLD, 1)
        db.execute(text("SET default_transaction_read_only = on"))
    with pytest.raises(DBAPIError, match="read-only"), engine.begin() as db:
        db.execute(delete)
    with engine.begin() as db:
        assert db.execute(delete).rowcount == 1


async def test_a_listener_can_send_before_the_commit(file):
    app = tx.Transactions("shop", SqlAlchemyStore(file))
    app.route(SOLD, (received := []).append)
    async with app:
        async with app.begin() as db:
            event.listen(db.sync_session, "before_commit", lambda _: await_only(app.send(db, SOLD, 1)))
        await app.wait_idle(60)
    assert received == [1]
