"""A connection pool for database servers. Each connection runs one transaction at a time, in a thread.

Server-specific code is in the `Session` implementations. A transaction that had no effect, because of a conflict or a
server restart, is retried for a few seconds. If its outcome cannot be known, `CommitUnknown` is raised.
"""

import asyncio
import contextlib
import random
import threading
import time
from asyncio import Semaphore
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import rpcfw
from examples.transactions.database.interface import Held, Tables, Xid

CONNECTIONS = 8
"""Maximum number of concurrent transactions."""
RESERVED = 2
"""Additional connections for finishing prepared transactions, whose locks all the others may be waiting for."""
TIMEOUT_S = 5.0
"""How long to wait for a response, or for an unavailable server."""
LOCK_TIMEOUT_S = 2.0
"""How long a statement waits for a lock."""
FORMAT = 7266
"""The Xid format ID in PostgreSQL's public schema. Elsewhere, a hash of the schema's name identifies the owner."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.002, 0.25
"""The range of delays between retries."""


class Again(Exception):
    """The transaction had no effect and can be retried."""


class Gone(Again):
    """The connection was lost, along with any uncommitted changes."""


class LockTimeout(rpcfw.RpcError):
    """Timed out waiting for another transaction's lock. This transaction had no effect."""

    def __init__(self, server: str) -> None:
        message = f"{server}: another transaction has held a lock for {LOCK_TIMEOUT_S:g} s; try again later"
        super().__init__(rpcfw.Code.DEADLINE_EXCEEDED, message)


class CommitUnknown(rpcfw.RpcError):
    """The connection was lost during a COMMIT or PREPARE, which may have succeeded."""

    def __init__(self, server: str, statement: str = "COMMIT") -> None:
        message = (
            f"{server} disconnected during {statement}, which may have succeeded: check before you retry"
        )
        super().__init__(rpcfw.Code.UNAVAILABLE, message)


class Session(Tables, Protocol):
    """A connection to a database server. Its methods block, and raise `Again` if the transaction should be retried.

    Attributes:
        dialect: the SQL dialect.
        server: a description of the server for error messages.
        waiting_since: the `time.monotonic` time at which the current request started, or None if there is none.
    """

    dialect: str
    server: str
    waiting_since: float | None

    @property
    def is_open(self) -> bool:
        """Whether the connection is still usable."""
        ...

    def create(self, schema: Sequence[str]) -> None:
        """Create the tables that are missing."""

    def begin(self, *, is_serializable: bool) -> None:
        """Begin a transaction with serializable or read committed isolation."""

    def commit(self) -> None:
        """Commit the transaction. Raises CommitUnknown if the server does not respond."""

    def rollback(self) -> None:
        """Roll back the open transaction, if any. Never raises."""

    def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """See `ResourceManager`. Raises CommitUnknown if the server does not respond to the final statement."""
        ...

    def finish(self, xid: Xid, *, commit: bool) -> bool:
        """See `ResourceManager`."""
        ...

    def prepared(self) -> set[Xid]:
        """See `ResourceManager`."""
        ...

    def abort(self) -> None:
        """Shut down the connection to interrupt a thread that is waiting for a response."""

    def close(self) -> None:
        """Close the connection."""


class _Watch:
    """A watchdog that aborts a thread's session if the server does not respond in time."""

    def __init__(self, timeout_s: float) -> None:
        self.session: Session | None = None
        self._timeout_s = timeout_s
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._check)

    def _check(self) -> None:
        since = self.session.waiting_since if self.session else None
        left_s = self._timeout_s if since is None else since + self._timeout_s - time.monotonic()
        if left_s > 0:
            self._timer = asyncio.get_running_loop().call_later(left_s, self._check)
        elif self.session:
            self.session.abort()

    def end(self) -> None:
        """Stop the watchdog."""
        self._timer.cancel()


class ServerDatabase:
    """A `Database` backed by a pool of connections to a server.

    Args:
        connect: a function that opens a session.
        schema: statements that create tables, each with ``IF NOT EXISTS``.
        connections: maximum number of concurrent transactions, including held ones.
        timeout_s: how long to wait for a response, or for an unavailable server.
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
        self._permits = Semaphore(connections)
        self._reserved = Semaphore(RESERVED)
        self._preparing = Semaphore(max(1, connections // 2))  # branches often wait for locks
        self._threads = ThreadPoolExecutor(connections + RESERVED, thread_name_prefix="database")
        self._idle: list[Session] = []
        self._creating = threading.Lock()
        self._is_created = False

    async def transact[T](self, work: Callable[[Tables], T], *, is_urgent: bool = False) -> T:
        """See `Database.transact`. If `is_urgent`, it uses a reserved connection and must not wait for a branch."""

        def whole(session: Session) -> T:
            session.begin(is_serializable=True)
            result = work(session)
            session.commit()
            return result

        return await self.insist(whole, self._reserved if is_urgent else self._permits)

    async def hold(self) -> Held:
        """See `Database.hold`. The transaction uses read committed isolation."""
        await self._permits.acquire()
        return _ServerHeld(self, self._permits)

    async def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        """See `ResourceManager`. The transaction is serializable on MariaDB, and repeatable read on PostgreSQL."""
        async with self._preparing:
            return await self.insist(lambda session: session.prepare(xid, work), self._permits)

    async def finish(self, xid: Xid, *, commit: bool) -> bool:
        """See `ResourceManager`."""
        return await self.insist(lambda session: session.finish(xid, commit=commit), self._reserved)

    async def prepared(self) -> set[Xid]:
        """See `ResourceManager`."""
        return await self.insist(lambda session: session.prepared(), self._reserved)

    async def close(self) -> None:
        """See `Database.close`."""
        every = [self._permits] * self._connections + [self._reserved] * RESERVED
        for permits in every:
            await permits.acquire()
        await asyncio.get_running_loop().run_in_executor(self._threads, self._close_idle)
        self._threads.shutdown(wait=False)
        for permits in every:  # later callers get an error from the closed executor
            permits.release()

    async def insist[T](self, function: Callable[[Session], T], permits: Semaphore) -> T:
        """Call a function with a session and one of the permits, retrying on `Again` until the timeout."""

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
            await permits.acquire()
            return await self.start(borrow, permits)

        return await self.persist(attempt)

    async def persist[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt`, retrying on `Again` until the timeout."""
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

    async def start[T](self, function: Callable[[_Watch], T], permits: Semaphore | None = None) -> T:
        """Call a function in a thread. It continues even if the caller is cancelled, and then releases `permits`.

        The function must register its session with the watchdog that it receives.
        """
        watch = _Watch(self._timeout_s)

        def end(running: asyncio.Future[T]) -> None:
            watch.end()
            if permits is not None:
                permits.release()
            if not running.cancelled():
                running.exception()  # mark the exception as retrieved in case the caller was cancelled

        running = asyncio.get_running_loop().run_in_executor(self._threads, function, watch)
        running.add_done_callback(end)
        await asyncio.wait([running])
        return running.result()

    # The following methods run in a thread.

    def take(self) -> Session:
        """Return an idle or new session. The caller must hold a permit."""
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
        """Roll back any open transaction and return the session to the pool."""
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
    """A held transaction. It begins with the first call to `run`."""

    def __init__(self, database: ServerDatabase, permits: Semaphore) -> None:
        self._database, self._permits = database, permits
        self._using = threading.Lock()
        self._session: Session | None = None
        self._has_ended = False

    async def run[T](self, work: Callable[[Tables], T]) -> T:
        def run(watch: _Watch) -> T:
            with self._using:
                # A cancelled caller's rollback can overtake this thread. Nothing would end a transaction begun now.
                if self._has_ended:
                    raise RuntimeError("this transaction has ended; call `hold` for a new one")
                if self._session is None:
                    return self._first(work, watch)
                watch.session = self._session
                return _once(work, self._session)

        return await self._database.persist(lambda: self._database.start(run))

    def _first[T](self, work: Callable[[Tables], T], watch: _Watch) -> T:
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
                self._has_ended = True
                session, self._session = self._session, None
                if session is None:
                    return
                watch.session = session
                try:
                    _once(function, session)
                finally:
                    self._database.give_back(session)

        await self._database.start(end, self._permits)


def _once[T](function: Callable[[Session], T], session: Session) -> T:
    """Call a function in an open transaction, which cannot be retried."""
    try:
        return function(session)
    except Again as error:
        message = f"{error}; the transaction was rolled back"
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, message) from error
