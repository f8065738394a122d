"""Custom stores and wrappers, and the work that the relay causes in PostgreSQL."""

import asyncio
import contextlib

import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from rpcfw import transactions as tx
from rpcfw.transactions._outbox import Outbox
from rpcfw.transactions._relay import Relay
from rpcfw.transactions._store import Reserved, execute, now_ms
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

SOLD = tx.Topic("sold", int)


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Minimal:
    def __init__(self, inner):
        for name in "dialect", "transaction", "join", "is_transient", "open", "close":
            setattr(self, name, getattr(inner, name))


@pytest.mark.parametrize("custom", [Wrapper, Minimal])
async def test_a_custom_store_sends_and_receives(file, custom):
    received = asyncio.Queue()
    transactions = tx.Transactions("shop", custom(SqlAlchemyStore(file)))
    transactions.route(SOLD, received.put)
    async with transactions:
        async with transactions.begin() as db:
            await transactions.send(db, SOLD, 1)
            assert [await transactions.is_new(db, "a") for _ in range(2)] == [True, False]
        assert await received.get() == 1


async def test_a_wrapper_keeps_the_features_of_its_store(file):
    async with tx.Transactions("shop", SqlAlchemyStore(file)) as direct:
        database = direct._participant.database
    async with tx.Transactions("shop", Wrapper(SqlAlchemyStore(file))) as transactions:
        assert transactions._participant.database == database
        with pytest.raises(RuntimeError, match="never awaited"):
            async with transactions.begin() as db:
                transactions.send(db, SOLD, 1)
    with Session(sqlalchemy.create_engine(file, poolclass=sqlalchemy.NullPool)) as db:
        assert transactions.send_sync(db, SOLD, 1)


async def test_a_rollback_in_begin_is_explained(file):
    async with tx.Transactions("shop", SqlAlchemyStore(file)) as transactions:
        with pytest.raises(RuntimeError, match=r"transactions.begin\(\).*rollback\(\)"):
            async with transactions.begin() as db:
                await transactions.send(db, SOLD, 1)
                await db.rollback()


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("truncate", [True, False])
async def test_a_batch_does_not_read_the_whole_outbox_after_a_vacuum(url, truncate):
    rows_read = []
    count = """SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables
        WHERE relname IN ('rpcfw_outbox', 'rpcfw_steps')"""

    class Counting(SqlAlchemyStore):
        @contextlib.asynccontextmanager
        async def transaction(self):
            async with super().transaction() as connection:
                [(before,)] = await connection.fetch(count, {})
                yield connection
                [(after,)] = await connection.fetch(count, {})
                rows_read.append(after - before)

    async def add(messages, due_at=0):
        statement = f"""WITH added AS (
            INSERT INTO rpcfw_outbox (id, application, format, topic, message_key, body, sent_at, due_at, error)
            SELECT gen_random_uuid(), 'shop', 1, 'sold', gen_random_uuid(), '', 0, {due_at}, ''
            FROM generate_series(1, {messages}) RETURNING id
        ) INSERT INTO rpcfw_steps SELECT id, 1, id, 'message', 0 FROM added"""
        await execute(store, statement)

    async def relay_batch():
        rows_by_key, _ = await relay._read_batch(())
        relay._unsaved_results += [(row, None, "") for [row] in rows_by_key.values()]
        await relay.record()
        return len(rows_by_key)

    store = Counting(url)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        await store.open()
        reserved = await stack.enter_async_context(contextlib.aclosing(Reserved(store, 1000)))
        relay = Relay(Outbox(store, "shop", {}), reserved)
        relay.extend(now_ms(1000))
        await add(60)
        await relay_batch()
        async with store.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            await connection.exec_driver_sql(
                f"VACUUM (ANALYZE, TRUNCATE {truncate}) rpcfw_outbox, rpcfw_steps"
            )
        for _ in range(12):  # enough for PostgreSQL to cache its plans
            await add(1)
            await relay_batch()
        await add(50, due_at=now_ms(1000))
        await add(2000)
        rows_read.clear()
        assert await relay_batch() == 100
    assert 100 <= max(rows_read) < 1000
