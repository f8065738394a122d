"""Best-effort notices: a few attempts to tell somebody, and a list from which they take what they have missed.

For receivers that may be away for long, such as a partner's server. The sender gives up after its schedule, or when it
crashes; the receiver compares from time to time, and so gets each notice once.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Annotated, Protocol, Self, TypeVar

import msgspec

import rpcfw
from examples.transactions import guard
from examples.transactions.database import Database, Tables
from examples.transactions.guard import Guard
from examples.transactions.messages.contract import LONGEST_BODY

T = TypeVar("T")

SENDER_TABLES = ("CREATE TABLE IF NOT EXISTS notices (number INTEGER PRIMARY KEY, text TEXT NOT NULL)",)
RECEIVER_TABLES = (
    guard.TABLE,
    "CREATE TABLE IF NOT EXISTS notices_compared (name VARCHAR(20) PRIMARY KEY, number INTEGER NOT NULL)",
)
SCHEDULE_S = (0.0, 1.0, 5.0, 30.0, 180.0)
"""Pauses before the attempts."""
MOST_AT_ONCE = 20
"""Notices in one reply."""


class Notice(msgspec.Struct, frozen=True):
    """Something that has happened. The numbers have no gaps."""

    number: Annotated[int, msgspec.Meta(ge=1)]
    text: Annotated[str, msgspec.Meta(max_length=LONGEST_BODY)]


@rpcfw.service("transactions.Notices")
class Notices(Protocol):
    """What a sender offers."""

    @rpcfw.idempotent
    async def after(self, number: Annotated[int, msgspec.Meta(ge=0)]) -> list[Notice]:
        """The next notices after this one, 20 at most."""
        ...


@rpcfw.service("transactions.Noticed")
class Noticed(Protocol):
    """What a receiver offers."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def notify(self, notice: Notice) -> None:
        """Take a notice. It has its effect once."""


class Sender(Notices):
    """Serve it, and enter it: ``async with sender: ...``.

    Args:
        database: with `SENDER_TABLES`.
        receiver: that is told.
        schedule_s: the pause before each attempt.
    """

    def __init__(
        self, database: Database, receiver: Noticed, schedule_s: Sequence[float] = SCHEDULE_S
    ) -> None:
        self._database = database
        self._receiver = receiver
        self._schedule_s = schedule_s
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Nothing is left from before: the receiver takes it from the list."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Give up."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def transact(self, text: str, work: Callable[[Tables], T]) -> T:
        """Call a function in a local transaction, and give notice of it. Nobody waits for the receiver."""

        def write(tables: Tables) -> tuple[Notice, T]:
            [(last,)] = tables.rows("SELECT COALESCE(MAX(number), 0) FROM notices")
            notice = Notice(last + 1, text)
            if not tables.add("notices", number=notice.number, text=text):
                raise RuntimeError(f"notice {notice.number} was written by another transaction meanwhile")
            return notice, work(tables)

        notice, result = await self._database.transact(write)
        task = asyncio.create_task(self._tell(notice))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return result

    async def after(self, number: int) -> list[Notice]:
        """See the contract."""
        query = f"SELECT number, text FROM notices WHERE number > ? ORDER BY number LIMIT {MOST_AT_ONCE}"
        return [
            Notice(*row) for row in await self._database.transact(lambda tables: tables.rows(query, number))
        ]

    async def _tell(self, notice: Notice) -> None:
        with rpcfw.detached():
            for pause_s in self._schedule_s:
                await asyncio.sleep(pause_s)
                with contextlib.suppress(rpcfw.RpcError):
                    await self._receiver.notify(notice)
                    return


class Receiver(Noticed):
    """Serve it, and call `compare` from time to time.

    Args:
        database: with `RECEIVER_TABLES`.
        notices: of the sender.
        handle: is called with each notice, once, in a local transaction.
    """

    def __init__(
        self, database: Database, notices: Notices, handle: Callable[[Tables, Notice], None]
    ) -> None:
        self._database = database
        self._notices = notices
        self._handle = handle

    async def notify(self, notice: Notice) -> None:
        """See the contract."""
        await self._database.transact(lambda tables: self._take(tables, notice))

    async def compare(self) -> None:
        """Take all notices that have not arrived. Raises RpcError if the sender cannot be reached."""
        number = await self._database.transact(_compared)
        while notices := await self._notices.after(number):
            number = notices[-1].number
            await self._database.transact(functools.partial(self._take_all, notices))

    def _take(self, tables: Tables, notice: Notice) -> None:
        if notice.number > _compared(tables):
            _guard(tables, notice).once("notify", lambda tables: self._handle(tables, notice))

    def _take_all(self, notices: list[Notice], tables: Tables) -> None:
        for notice in notices:
            self._take(tables, notice)
        tables.add("notices_compared", name="sender", number=0)
        last = notices[-1].number
        tables.run("UPDATE notices_compared SET number = ? WHERE number < ?", last, last)
        for notice in notices:
            _guard(tables, notice).forget()


def _compared(tables: Tables) -> int:
    """The last notice up to which all are taken."""
    rows = tables.rows("SELECT number FROM notices_compared")
    return int(rows[0][0]) if rows else 0


def _guard(tables: Tables, notice: Notice) -> Guard:
    return Guard(tables, f"notice-{notice.number}", "")
