"""Notices that reach their receiver by themselves, or when it compares."""

from __future__ import annotations

import asyncio
from pathlib import Path

import rpcfw
from examples.transactions.database import SqliteDatabase
from examples.transactions.messages.notices import (
    MOST_AT_ONCE,
    RECEIVER_TABLES,
    SENDER_TABLES,
    Notice,
    Receiver,
    Sender,
)


class Line:
    """The way to the receiver, which may be cut."""

    def __init__(self) -> None:
        self.receiver: Receiver | None = None
        self.attempts = 0

    async def notify(self, notice: Notice) -> None:
        self.attempts += 1
        if self.receiver is None:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "cut")
        await self.receiver.notify(notice)


async def test_a_receiver_that_missed_every_attempt_fetches_its_notices(tmp_path: Path) -> None:
    here, there = (
        SqliteDatabase(tmp_path / "here.db", SENDER_TABLES),
        SqliteDatabase(tmp_path / "there.db", RECEIVER_TABLES),
    )
    line = Line()
    taken: list[int] = []
    async with Sender(here, line, [0.0, 0.0]) as sender:
        receiver = Receiver(there, sender, lambda _, notice: taken.append(notice.number))
        for number in range(MOST_AT_ONCE + 1):
            await sender.transact(f"order {number}", lambda _: None)
        while sender._tasks:
            await next(iter(sender._tasks))
        assert (line.attempts, taken) == (2 * (MOST_AT_ONCE + 1), [])  # it has given up
        line.receiver = receiver
        await sender.transact("one more", lambda _: None)
        while sender._tasks:
            await next(iter(sender._tasks))
        assert taken == [MOST_AT_ONCE + 2]
        await receiver.compare()
        assert taken == [MOST_AT_ONCE + 2, *range(1, MOST_AT_ONCE + 2)]
        query = "SELECT gid FROM branch_actions"
        assert await there.transact(lambda tables: tables.rows(query)) == []  # it needs no guard for these
        await receiver.notify(Notice(1, "order 0"))
        await asyncio.gather(receiver.compare(), receiver.compare())
        assert len(taken) == MOST_AT_ONCE + 2
    await here.close()
    await there.close()
