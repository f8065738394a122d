"""Best-effort notifications: a few delivery attempts, and a list from which the receiver fetches missed notices.

Use this for receivers that may be down for a long time, such as a partner's server. The sender stops trying at the end
of its schedule or if it crashes. The receiver reconciles periodically, so it processes each notice once.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Annotated, Protocol, Self

import msgspec

import rpcfw
from examples.transactions import guard
from examples.transactions.database import Database, Tables
from examples.transactions.guard import Guard
from examples.transactions.messages.contract import LONGEST_BODY

SENDER_TABLES = ("CREATE TABLE IF NOT EXISTS notices (number BIGINT PRIMARY KEY, text TEXT NOT NULL)",)
RECEIVER_TABLES = (
    guard.TABLE,
    "CREATE TABLE IF NOT EXISTS notices_compared (name VARCHAR(20) PRIMARY KEY, number BIGINT NOT NULL)",
)
SCHEDULE_S = (0.0, 1.0, 5.0, 30.0, 180.0)
"""The delay before each delivery attempt."""
MOST_AT_ONCE = 20
"""Maximum number of notices per reply."""


class Notice(msgspec.Struct, frozen=True):
    """A notification. Notices are numbered consecutively."""

    number: Annotated[int, msgspec.Meta(ge=1)]
    text: Annotated[str, msgspec.Meta(max_length=LONGEST_BODY)]


@rpcfw.service("transactions.Notices")
class Notices(Protocol):
    """The sender's service for fetching missed notices."""

    @rpcfw.idempotent
    async def after(self, number: Annotated[int, msgspec.Meta(ge=0)]) -> list[Notice]:
        """Return up to 20 notices that follow the given number."""
        ...


@rpcfw.service("transactions.Noticed")
class Noticed(Protocol):
    """The receiver's service for accepting notices."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def notify(self, notice: Notice) -> None:
        """Process a notice. Duplicates are ignored."""


class Sender(Notices):
    """Stores and sends notices. Serve it and enter it: ``async with sender: ...``.

    Args:
        database: a database that contains `SENDER_TABLES`.
        receiver: a stub for the receiver.
        schedule_s: the delay before each attempt.
    """

    def __init__(
        self, database: Database, receiver: Noticed, schedule_s: Sequence[float] = SCHEDULE_S
    ) -> None:
        self._database = database
        self._receiver = receiver
        self._schedule_s = schedule_s
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Start. Earlier notices are not resent, because the receiver fetches them itself."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Cancel all pending delivery attempts."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def transact[T](self, text: str, work: Callable[[Tables], T]) -> T:
        """Call a function in a local transaction, then send a notice in the background."""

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
                with contextlib.suppress(Exception):  # `Receiver.compare` raises errors that persist
                    await self._receiver.notify(notice)
                    return


class Receiver(Noticed):
    """Processes notices. Serve it, and call `compare` periodically.

    Args:
        database: a database that contains `RECEIVER_TABLES`.
        notices: a stub for the sender.
        handle: called once per notice, in a local transaction.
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
        """Fetch and process all missed notices. Raises RpcError if the sender is unreachable."""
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
    """Return the number up to which all notices have been processed."""
    rows = tables.rows("SELECT number FROM notices_compared")
    return int(rows[0][0]) if rows else 0


def _guard(tables: Tables, notice: Notice) -> Guard:
    return Guard(tables, f"notice-{notice.number}", "")
