"""Databases on servers: several connections, each with one transaction at a time, whose work is done in threads.

What differs between the servers is in their sessions. A transaction that had no effect is done again for some seconds:
others were in its way, or the server was restarted. Where nobody can know whether it had one, that is said.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol, TypeVar

import rpcfw
from examples.transactions.database.interface import Held, Tables, Xid

T = TypeVar("T")

CONNECTIONS = 8
"""How many transactions are open at the same time."""
TIMEOUT_S = 5.0
"""How long to wait for an answer, and for a server that is away."""
LOCK_TIMEOUT_S = 2.0
"""How long a statement waits for a lock."""
FORMAT = 7266
"""Tells transactions that are prepared here from those of other programs."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.002, 0.25
"""Between attempts."""


class Again(Exception):
    """The transaction has had no effect. It may have one the next time."""


class Gone(Again):
    """The connection is lost, and with it what was not committed."""


class LockTimeout(rpcfw.RpcError):
    """Another transaction has kept a lock for too long. This one has had no effect."""

    def __init__(self, server: str) -> None:
        message = f"{server}: another transaction has had a lock for {LOCK_TIMEOUT_S:g} s; try again later"
        super().__init__(rpcfw.Code.DEADLINE_EXCEEDED, message)


class CommitUnknown(rpcfw.RpcError):
    """The server went away during a COMMIT or PREPARE, and may have done it."""

    def __init__(self, server: str, statement: str = "COMMIT") -> None:
        message = (
            f"{server} went away during {statement}, and may have done it: look before you do the same again"
        )
        super().__init__(rpcfw.Code.UNAVAILABLE, message)


class Session(Tables, Protocol):
    """A connection to a server. Its methods block, and raise `Again` where a transaction is best begun anew.

    Attributes:
        dialect: of its SQL.
        server: its name for messages.
        waiting_since: when it began to wait for the server's answer, by `time.monotonic`; None when it does not wait.
    """

    dialect: str
    server: str
    waiting_since: float | None

    @property
    def is_open(self) -> bool:
        """Whether it can have further transactions."""
        ...

    def create(self, schema: Sequence[str]) -> None:
        """Create the tables that are missing."""

    def begin(self, *, is_serializable: bool) -> None:
        """Begin a transaction: isolated from all others, or one that sees what they commit meanwhile."""

    def commit(self) -> None:
        """Commit it. Raises CommitUnknown if there was no answer."""

    def rollback(self) -> None:
        """Undo what is open, if anything is. Raises nothing."""

    def prepare(self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """See `ResourceManager`. Raises CommitUnknown if there was no answer in the end."""
        ...

    def finish(self, xid: Xid, *, commit: bool) -> bool:
        """See `ResourceManager`."""
        ...

    def prepared(self) -> set[Xid]:
        """See `ResourceManager`."""
        ...

    def abort(self) -> None:
        """End the connection while another thread waits for its answer."""

    def close(self) -> None:
        """Close the connection."""


class _Watch:
    """Ends the session that a thread uses, when its server does not answer in time."""

    def __init__(self, timeout_s: float) -> None:
        self.session: Session | None = None
        self._timeout_s = timeout_s
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._look)

    def _look(self) -> None:
        since = self.session.waiting_since if self.session else None
        left_s = self._timeout_s if since is None else since + self._timeout_s - time.monotonic()
        if left_s > 0:
            self._timer = asyncio.get_running_loop().call_later(left_s, self._look)
        elif self.session:
            self.session.abort()

    def end(self) -> None:
        """Look no more."""
        self._timer.cancel()


class ServerDatabase:
    """A database on a server.

    Args:
        connect: opens a session.
        schema: statements that create tables, each with ``IF NOT EXISTS``.
        connections: how many transactions may be open at the same time, those included that are held.
        timeout_s: how long to wait for an answer, and for a server that is away.
    """

    def __init__(
        self,
        connect: Callable[[], Session],
        schema: Sequence[str] = (),
        *,
        connections: int = CONNECTIONS,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._connect = connect
        self._schema = schema
        self._connections = connections
        self._timeout_s = timeout_s
        self._permits = asyncio.Semaphore(connections)
        self._threads = ThreadPoolExecutor(connections, thread_name_prefix="database")
        self._idle: list[Session] = []
        self._creating = threading.Lock()
        self._is_created = False

    async def transact(self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""

        def whole(session: Session) -> T:
            session.begin(is_serializable=True)
            result = work(session)
            session.commit()
            return result

        return await self.insist(whole)

    async def hold(self) -> Held:
        """See `Database.hold`. The transaction sees what others commit meanwhile."""
        await self._permits.acquire()
        return _ServerHeld(self)

    async def prepare(self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """See `ResourceManager`. The function sees what others commit meanwhile."""
        return await self.insist(lambda session: session.prepare(xid, work))

    async def finish(self, xid: Xid, *, commit: bool) -> bool:
        """See `ResourceManager`."""
        return await self.insist(lambda session: session.finish(xid, commit=commit))

    async def prepared(self) -> set[Xid]:
        """See `ResourceManager`."""
        return await self.insist(lambda session: session.prepared())

    async def close(self) -> None:
        """See `Database.close`."""
        for _ in range(self._connections):
            await self._permits.acquire()
        await asyncio.get_running_loop().run_in_executor(self._threads, self._close_idle)
        self._threads.shutdown(wait=False)
        for _ in range(self._connections):  # who comes now is told by the threads
            self._permits.release()

    async def insist(self, function: Callable[[Session], T]) -> T:
        """Call a function with a session; again if it raises `Again`, for as long as the timeout."""

        def borrow(watch: _Watch) -> T:
            session = self.take()
            watch.session = session
            try:
                return function(session)
            except Gone:
                self._close_idle()  # most likely the server was restarted
                raise
            finally:
                self.give_back(session)

        async def attempt() -> T:
            await self._permits.acquire()
            return await self.start(borrow, ends=True)

        return await self.persist(attempt)

    async def persist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Make attempts until one does not raise `Again`, for as long as the timeout."""
        now = asyncio.get_running_loop().time
        until, pause_s = now() + self._timeout_s, FIRST_PAUSE_S
        while True:
            try:
                return await attempt()
            except Again as error:
                if now() + pause_s > until:
                    raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, str(error)) from error
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def start(self, function: Callable[[_Watch], T], *, ends: bool = False) -> asyncio.Future[T]:
        """Call a function in a thread. It goes on if the caller is cancelled.

        Args:
            function: says which session it uses, so that it is not left waiting for the server.
            ends: what has a permit, which others get afterwards.
        """
        watch = _Watch(self._timeout_s)

        def end(running: asyncio.Future[T]) -> None:
            watch.end()
            if ends:
                self._permits.release()
            if not running.cancelled():
                running.exception()  # the caller may have left

        running = asyncio.get_running_loop().run_in_executor(self._threads, function, watch)
        running.add_done_callback(end)
        return asyncio.shield(running)

    # in a thread

    def take(self) -> Session:
        """A session without a transaction, for a caller with a permit."""
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        session = self._connect()
        try:
            with self._creating:
                if not self._is_created:
                    session.create(self._schema)
                    self._is_created = True
        except BaseException:
            session.close()
            raise
        return session

    def give_back(self, session: Session) -> None:
        """Undo what is open in a session, and keep that for others."""
        session.rollback()
        if session.is_open:
            self._idle.append(session)
        else:
            session.close()

    def _close_idle(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class _ServerHeld:
    """A transaction that is held. It begins with the first function that is called in it."""

    def __init__(self, database: ServerDatabase) -> None:
        self._database = database
        self._using = threading.Lock()
        self._session: Session | None = None

    async def run(self, work: Callable[[Tables], T]) -> T:
        def run(watch: _Watch) -> T:
            with self._using:
                if self._session is None:
                    return self._first(work, watch)
                watch.session = self._session
                return _once(work, self._session)

        return await self._database.persist(lambda: self._database.start(run))

    def _first(self, work: Callable[[Tables], T], watch: _Watch) -> T:
        session = self._database.take()
        watch.session = session
        try:
            session.begin(is_serializable=False)
            result = work(session)
        except Again:
            self._database.give_back(session)
            raise
        except BaseException:
            self._session = session
            raise
        self._session = session
        return result

    async def commit(self) -> None:
        await self._end(lambda session: session.commit())

    async def rollback(self) -> None:
        await self._end(lambda session: session.rollback())

    async def _end(self, function: Callable[[Session], None]) -> None:
        def end(watch: _Watch) -> None:
            with self._using:
                session, self._session = self._session, None
                if session is None:
                    return
                watch.session = session
                try:
                    _once(function, session)
                finally:
                    self._database.give_back(session)

        await self._database.start(end, ends=True)


def _once(function: Callable[[Session], T], session: Session) -> T:
    """Call a function in the middle of a transaction, which cannot be begun anew."""
    try:
        return function(session)
    except Again as error:
        message = f"{error}; what this transaction had changed is undone"
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, message) from error
