"""A SQLAlchemy session per call, on PostgreSQL, while calls fail, time out and are cancelled."""

import asyncio
import collections
import contextlib
import random
from collections.abc import AsyncIterator

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from tests.examples.transactions.database_servers import Postgresql
from tests.registry.servers import owned
from tests.support.harness import until

STEPS = 3


@rpcfw.service
class Writer:
    def __init__(self, engine):
        self.engine = engine

    async def _session(self):
        async with AsyncSession(self.engine) as session, session.begin():
            yield session

    async def stream(
        self, number: int, fail_at: int, session: AsyncSession = rpcfw.Depends(_session)
    ) -> AsyncIterator[int]:
        for step in range(STEPS):
            await session.execute(text("INSERT INTO steps VALUES (:number)"), {"number": number})
            if step == fail_at:
                raise rpcfw.RpcError(rpcfw.Code.ABORTED, "failed on purpose")
            yield step

    async def unary(self, number: int, fail_at: int, session: AsyncSession = rpcfw.Depends(_session)) -> None:
        async for _ in self.stream(number, fail_at, session):
            pass


async def attempt(writer, number, typical_s):
    """Make one call that may be disturbed, and return its outcome."""
    chance = random.Random(number)
    how, delay_s = (
        chance.choice(["fail", "deadline", "cancel", "close", "ok"]),
        chance.uniform(0.1, 2) * typical_s,
    )
    fail_at = chance.randrange(STEPS) if how == "fail" else -1
    writer = rpcfw.with_options(writer, timeout_s=delay_s if how == "deadline" else 120)
    try:
        async with asyncio.timeout(delay_s if how == "cancel" else None):
            if chance.random() < 0.5:
                await writer.unary(number, fail_at)
                return "ok"
            async with rpcfw.aclosing(writer.stream(number, fail_at)) as items:
                async for _ in items:
                    if how == "close":
                        return "closed"
            return "ok"
    except TimeoutError:
        return "cancelled"
    except rpcfw.RpcError as error:
        return error.code.name


@pytest.mark.integration
@pytest.mark.long_cases
@pytest.mark.parametrize("calls", [500, 2_500])
async def test_no_connection_leaks_and_no_call_is_partly_committed(calls):
    async with contextlib.AsyncExitStack() as stack:
        database = stack.enter_context(owned(Postgresql()))
        await database.start()
        engine = create_async_engine(make_url(database.new_url()).set(drivername="postgresql+psycopg"))
        stack.push_async_callback(engine.dispose)
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE steps (number integer)"))
        server = await stack.enter_async_context(rpcfw.serve(Writer(engine)))
        writer = (await stack.enter_async_context(rpcfw.connect(server.endpoint))).stub(Writer)
        numbers, outcomes = iter(range(calls)), {}

        async def work():
            for number in numbers:
                outcomes[number] = await attempt(writer, number, 0.01)

        await asyncio.gather(*(work() for _ in range(8)))
        await until(lambda: not server.running)
        assert engine.pool.checkedout() == 0
        async with engine.connect() as connection:
            rows = dict(
                (await connection.execute(text("SELECT number, count(*) FROM steps GROUP BY 1"))).all()
            )

    print(collections.Counter(outcomes.values()))
    assert set(rows.values()) == {STEPS}
    assert {"ok", "ABORTED", "closed"} <= set(outcomes.values())
    assert set(outcomes.values()) <= {"ok", "ABORTED", "closed", "cancelled", "DEADLINE_EXCEEDED"}
    assert all(number in rows for number, outcome in outcomes.items() if outcome == "ok")
    assert not any(number in rows for number, outcome in outcomes.items() if outcome == "ABORTED")
