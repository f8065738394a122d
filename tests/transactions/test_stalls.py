"""A connection that goes silent within a request does not keep its locks on PostgreSQL."""

import asyncio
import uuid

import psycopg
import pytest
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._store import end_stalled, stall_limit
from tests.faults.saga_network import Proxy, url_of
from tests.transactions.shop import App, Order, eventually

pytestmark = pytest.mark.integration


@pytest.fixture
async def proxy(postgresql):
    name = f"stalls_{uuid.uuid4().hex[:8]}"
    with psycopg.connect(postgresql.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    async with Proxy(postgresql.folder / name, [], set()) as proxy:
        proxy.target, proxy.url = postgresql, url_of(proxy, name)
        yield proxy


async def test_a_stalled_log_write_does_not_block_its_retry(proxy, tmp_path):
    async with App(proxy.url, tmp_path, lease_s=2) as app:
        proxy.triggers.add(b'"Shop/pay"')
        async with app.saga(timeout_s=30):
            await app.stub.pay(Order(cents=30))
        assert (proxy.triggers, await app.value()) == (set(), 70)


async def test_a_stalled_step_does_not_block_its_undo(proxy, tmp_path):
    async with App(proxy.url, tmp_path, lease_s=2) as app:
        app.service.hooks["pay"] = lambda db: db.execute(text("SELECT length(:word)"), {"word": "hush"})
        proxy.triggers.add(b"hush")
        with pytest.raises(tx.Aborted):
            async with app.saga(id="order"):
                await rpcfw.with_options(app.stub, timeout_s=1.9).pay(Order(cents=30))
        assert (await asyncio.wait_for(app.wait("order"), 30)).is_finished
        assert await app.value() == 100


@pytest.mark.parametrize("mark", ["1", stall_limit(1000)], ids=["unmarked", "within its limit"])
async def test_other_waiting_transactions_are_not_ended(proxy, tmp_path, mark):
    waits = (
        "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'COPY%' AND state_change < now() - interval '1.1 s'"
    )
    async with App(proxy.url, tmp_path) as app:
        async with await psycopg.AsyncConnection.connect(proxy.url) as other:
            await other.execute(f"DELETE FROM account RETURNING {mark}")
            async with other.cursor().copy("COPY account FROM STDIN") as copy:
                await eventually(lambda: app.value(waits))
                await end_stalled(app.store)
                await copy.write_row([7])
        assert await app.value() == 7
