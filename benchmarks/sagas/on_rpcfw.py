"""The saga in rpcfw. The coordinator and the steps share a process, and each step is a call over loopback TCP."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from benchmarks.sagas import UPDATE, Run, random_rows
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore


@rpcfw.service
class Counters:
    """A service with one database step."""

    @tx.step()
    async def add(self, row: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> int:
        return await db.scalar(UPDATE, {"row": row, "amount": 1})

    @tx.compensate(add)
    async def subtract(self, row: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await db.execute(UPDATE, {"row": row, "amount": -1})


def free_address() -> str:
    """Return an unused loopback address, because stubs are created before the server starts."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"tcp://127.0.0.1:{probe.getsockname()[1]}"


@contextlib.asynccontextmanager
async def sized_pool(url: str, in_flight: int) -> AsyncIterator[Run]:
    """Run with a connection for each saga, as DBOS does here."""
    engine = create_async_engine(url, pool_size=in_flight + 4)
    try:
        async with _running(SqlAlchemyStore(engine), in_flight) as run:
            yield run
    finally:
        await engine.dispose()


def default_pool(url: str, in_flight: int) -> contextlib.AbstractAsyncContextManager[Run]:
    """Run with the engine that the store creates from a URL."""
    return _running(SqlAlchemyStore(url), in_flight)


@contextlib.asynccontextmanager
async def _running(store: SqlAlchemyStore, in_flight: int) -> AsyncIterator[Run]:
    transactions, address = tx.Transactions("bench", store), free_address()
    counters = transactions.stub(Counters, address)

    async def repeat(deadline: float) -> int:
        count = 0
        while time.monotonic() < deadline:
            async with transactions.saga():
                for row in random_rows():
                    await counters.add(row)
            count += 1
        return count

    async def run(deadline: float) -> int:
        return sum(await asyncio.gather(*(repeat(deadline) for _ in range(in_flight))))

    async with transactions.serve(Counters(), listen=address):
        yield run
