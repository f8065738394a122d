"""The chat server. Run it with `rpcfw run examples.chat.server:create`."""

import asyncio
import contextlib
import dataclasses
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from uuid import UUID, uuid4

import rpcfw


@dataclasses.dataclass
class Message:
    """A line of the chat."""

    id: int  # a valid cursor, because SQLite has only one writer at a time
    line: str


@rpcfw.service
class Member(rpcfw.Remote):
    """One user in the chat. The user leaves when the reference is released."""

    def __init__(self, name: str, store: Callable[[str, UUID], None]) -> None:
        self._name, self._store = name, store

    async def say(self, text: str, key: UUID) -> None:
        self._store(f"{self._name}: {text}", key)

    @rpcfw.on_release
    async def leave(self) -> None:
        await self.say("(left)", uuid4())


@rpcfw.service
class Chat:
    """Stores each message, and streams it to all subscribers."""

    def __init__(self, database: sqlite3.Connection) -> None:
        database.execute("CREATE TABLE IF NOT EXISTS log (id INTEGER PRIMARY KEY, line, key UNIQUE)")
        self._database, self._changed = database, asyncio.Event()

    @rpcfw.idempotent
    async def join(self, name: str) -> rpcfw.Ref[Member]:
        self._store(f"{name}: (joined)", uuid4())
        return Member(name, self._store)

    @rpcfw.resumable(after="id")
    async def follow(self, after: int = 0) -> AsyncIterator[Message]:
        query = "SELECT id, line FROM log WHERE id > ? ORDER BY id LIMIT 1"
        while True:
            while row := self._database.execute(query, [after]).fetchone():
                after, line = row
                yield Message(after, line)
            await self._changed.wait()

    def _store(self, line: str, key: UUID) -> None:
        self._database.execute("INSERT OR IGNORE INTO log (line, key) VALUES (?, ?)", [line, key.hex])
        self._changed.set()
        self._changed.clear()


@contextlib.asynccontextmanager
async def create(path: str = "chat.db") -> AsyncGenerator[Chat]:
    with contextlib.closing(sqlite3.connect(path, autocommit=True)) as database:
        yield Chat(database)
