"""Memory and table sizes during a long run of sagas, with aborts and outbox messages."""

import asyncio
import contextlib
import os
import sys
import time

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from benchmarks.processes import SubjectFailed
from benchmarks.sagas import random_rows
from benchmarks.sagas.on_rpcfw import Counters, free_address
from benchmarks.sagas.postgresql import Postgresql
from benchmarks.subject import resident_bytes
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

KEEP_S = 10.0
_DATABASE = "growth"
_REPORTS = 20
_KEYS = 100
_TABLES = ("transactions", "steps", "outbox", "outbox_keys")
_TOPIC = tx.Topic("numbers", int)
_BUSY = """SELECT (SELECT COUNT(*) FROM rpcfw_transactions WHERE delete_at IS NULL)
    + (SELECT COUNT(*) FROM rpcfw_outbox)"""


class _Abort(Exception):
    pass


@rpcfw.service
class Messages:
    """Sends a message after a saga has committed, and receives it."""

    def __init__(self, transactions: tx.Transactions) -> None:
        self._transactions = transactions
        self.received = 0

    @tx.after_commit()
    async def announce(self, number: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await self._transactions.send(db, _TOPIC, number, key=str(number // 10 % _KEYS))

    @tx.inbox()
    async def receive(self, number: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        self.received += 1


async def run(server: Postgresql, total: int, in_flight: int) -> None:
    """Run sagas and print sizes at intervals. One in ten aborts, and another sends a message. Raises SubjectFailed."""
    engine = create_async_engine(server.create(_DATABASE), pool_size=in_flight + 4)
    transactions, address = tx.Transactions("bench", SqlAlchemyStore(engine), keep_s=KEEP_S), free_address()
    counters, messages = transactions.stub(Counters, address), transactions.stub(Messages, address)
    transactions.route(_TOPIC, messages.receive)
    numbers, inbox, start = iter(range(1, total + 1)), Messages(transactions), time.monotonic()

    async def repeat() -> None:
        for number in numbers:
            with contextlib.suppress(_Abort):
                async with transactions.saga():
                    for row in random_rows():
                        await counters.add(row)
                    if number % 10 == 1:
                        raise _Abort
                    if number % 10 == 2:
                        await messages.announce(number)
            if number % max(total // _REPORTS, 1) == 0:
                progress = f"{number:,}", f"{number / total:.0%}", f"{time.monotonic() - start:.0f}"
                _print(*progress, *await asyncio.to_thread(_sizes, server))

    print(f"Rows and MiB with indexes of each table, keep_s={KEEP_S:g}")
    _print("sagas", "done", "seconds", "RSS MiB", "blocks", *_TABLES)
    try:
        async with transactions.serve(Counters(), inbox, listen=address):
            await asyncio.gather(*(repeat() for _ in range(in_flight)))
            async with asyncio.timeout(60):
                while (await asyncio.to_thread(server.query, _DATABASE, _BUSY))[0]:  # noqa: ASYNC110  # polls SQL
                    await asyncio.sleep(0.1)
    finally:
        await engine.dispose()
    aborted, sent = len(range(1, total + 1, 10)), len(range(2, total + 1, 10))
    server.check(_DATABASE, total - aborted)
    if inbox.received != sent:
        raise SubjectFailed(f"{sent} messages were sent, but {inbox.received} were received")
    print(f"{total - aborted:,} committed, {aborted:,} compensated, {sent:,} messages; the counters match")


def _sizes(server: Postgresql) -> list[str]:
    cells = [f"{resident_bytes(os.getpid()) / 2**20:.1f}", f"{sys.getallocatedblocks():,}"]
    for table in _TABLES:
        query = f"SELECT COUNT(*), pg_total_relation_size('rpcfw_{table}') FROM rpcfw_{table}"
        rows, size = server.query(_DATABASE, query)
        cells.append(f"{rows:,} / {size / 2**20:.1f}")
    return cells


def _print(*cells: str) -> None:
    print(*(cell.rjust(8 if index < 5 else 14) for index, cell in enumerate(cells)), flush=True)
