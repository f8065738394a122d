"""The workflow in DBOS, with tasks or threads, and with transaction steps or plain steps.

A transaction step commits together with its checkpoint, like a step of rpcfw. A plain step is checkpointed after its
commit, so a crash can apply it twice. Workflows are called directly, without a queue.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS, AsyncSQLAlchemyDatasource, SQLAlchemyDatasource
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from benchmarks.sagas import UPDATE, Run, random_rows


@contextlib.contextmanager
def _launched(url: str, in_flight: int) -> Iterator[None]:
    DBOS(
        config={
            "name": "bench",
            "system_database_url": url,
            "sys_db_pool_size": in_flight + 4,
            "db_engine_kwargs": {"pool_pre_ping": False},
            "enable_otlp": False,
            "log_level": "ERROR",
        }
    )
    DBOS.launch()
    try:
        yield
    finally:
        DBOS.destroy()


@contextlib.asynccontextmanager
async def _with_tasks(url: str, in_flight: int, *, is_atomic: bool) -> AsyncIterator[Run]:
    engine = create_async_engine(url, pool_size=in_flight + 4)
    if is_atomic:
        source = await AsyncSQLAlchemyDatasource.create(url, engine=engine)

        @source.transaction(isolation_level="READ COMMITTED")
        async def add(row: int) -> int:
            return await source.sql_session().scalar(UPDATE, {"row": row, "amount": 1})
    else:

        @DBOS.step()
        async def add(row: int) -> int:
            async with AsyncSession(engine) as db, db.begin():
                return await db.scalar(UPDATE, {"row": row, "amount": 1})

    @DBOS.workflow()
    async def workflow(rows: list[int]) -> None:
        for row in rows:
            await add(row)

    async def repeat(deadline: float) -> int:
        count = 0
        while time.monotonic() < deadline:
            await workflow(random_rows())
            count += 1
        return count

    async def run(deadline: float) -> int:
        return sum(await asyncio.gather(*(repeat(deadline) for _ in range(in_flight))))

    with _launched(url, in_flight):
        yield run
    await engine.dispose()


@contextlib.asynccontextmanager
async def _with_threads(url: str, in_flight: int, *, is_atomic: bool) -> AsyncIterator[Run]:
    engine = create_engine(url, pool_size=in_flight + 4)
    if is_atomic:
        source = SQLAlchemyDatasource.create(url, engine=engine)

        @source.transaction(isolation_level="READ COMMITTED")
        def add(row: int) -> int:
            return source.sql_session().scalar(UPDATE, {"row": row, "amount": 1})
    else:

        @DBOS.step()
        def add(row: int) -> int:
            with Session(engine) as db, db.begin():
                return db.scalar(UPDATE, {"row": row, "amount": 1})

    @DBOS.workflow()
    def workflow(rows: list[int]) -> None:
        for row in rows:
            add(row)

    def repeat(deadline: float) -> int:
        count = 0
        while time.monotonic() < deadline:
            workflow(random_rows())
            count += 1
        return count

    async def run(deadline: float) -> int:
        futures = [asyncio.wrap_future(threads.submit(repeat, deadline)) for _ in range(in_flight)]
        return sum(await asyncio.gather(*futures))

    with _launched(url, in_flight), ThreadPoolExecutor(in_flight) as threads:
        yield run
    engine.dispose()


task_transactions = functools.partial(_with_tasks, is_atomic=True)
task_steps = functools.partial(_with_tasks, is_atomic=False)
thread_transactions = functools.partial(_with_threads, is_atomic=True)
thread_steps = functools.partial(_with_threads, is_atomic=False)
