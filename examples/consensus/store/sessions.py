"""Numbers for a client's writes, by which the servers know one that comes again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from examples.consensus.store.contract import Writer
from rpcfw.raft import Sessions

MAX_WRITES = 1000
"""In progress at a time; further ones wait."""
IDLE_S = 60.0
"""The servers forget the clients that were quiet for the longest time, so an old session is not used again."""


class Numbering:
    """Opens sessions as they are needed: the servers remember the latest `Sessions.WINDOW` writes of each.

    Args:
        open_session: asks the servers for a session.
    """

    def __init__(self, open_session: Callable[[], Awaitable[int]]) -> None:
        self._open = open_session
        self._opening = asyncio.Lock()
        self._room = asyncio.Semaphore(MAX_WRITES)
        self._sessions: list[_Session] = []

    @contextlib.asynccontextmanager
    async def writer(self) -> AsyncIterator[Writer]:
        """Number one write, which may be sent again while the block runs, and not afterwards."""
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
        """The servers have forgotten its session: use it no more."""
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
        """The writes in progress, the earliest first."""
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
