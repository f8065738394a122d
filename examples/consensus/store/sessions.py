"""Sequence numbers for a client's writes, which the servers use to detect duplicates."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from examples.consensus.store.contract import Writer
from rpcfw.raft import Sessions

MAX_WRITES = 1000
"""Maximum number of concurrent writes. Additional writes wait."""
IDLE_S = 60.0
"""Idle time after which a session is not reused, because servers evict the least recently used sessions."""


class Numbering:
    """Numbers writes and opens sessions as needed. Servers remember the last `Sessions.WINDOW` writes per session.

    Args:
        open_session: a function that requests a new session from the servers.
    """

    def __init__(self, open_session: Callable[[], Awaitable[int]]) -> None:
        self._open = open_session
        self._opening = asyncio.Lock()
        self._room = asyncio.Semaphore(MAX_WRITES)
        self._sessions: list[_Session] = []

    @contextlib.asynccontextmanager
    async def writer(self) -> AsyncIterator[Writer]:
        """Assign a number to a write. The write may only be retried inside the block."""
        async with self._room:
            session = self._with_room() or await self._another()
            writer = Writer(session.client, session.begin())
            try:
                yield writer
            finally:
                session.end(writer.number)

    def _with_room(self) -> _Session | None:
        quiet_since = asyncio.get_running_loop().time() - IDLE_S
        self._sessions = [
            session for session in self._sessions if session.begun or session.used_at > quiet_since
        ]
        return next((session for session in self._sessions if session.has_room), None)

    def drop(self, writer: Writer) -> None:
        """Stop using the writer's session because the servers have evicted it."""
        self._sessions = [session for session in self._sessions if session.client != writer.session]

    async def _another(self) -> _Session:
        async with self._opening:
            session = self._with_room()
            if session is None:
                session = _Session(await self._open())
                self._sessions.append(session)
            return session


class _Session:
    def __init__(self, client: int) -> None:
        self.client = client
        self.used_at = asyncio.get_running_loop().time()
        self.begun: dict[int, None] = {}
        """The writes in progress, oldest first."""
        self._last = 0

    @property
    def has_room(self) -> bool:
        return self._last + 1 - next(iter(self.begun), self._last + 1) < Sessions.WINDOW

    def begin(self) -> int:
        self._last += 1
        self.begun[self._last] = None
        return self._last

    def end(self, number: int) -> None:
        del self.begun[number]
        self.used_at = asyncio.get_running_loop().time()
