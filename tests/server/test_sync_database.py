"""Sync SQLAlchemy on PostgreSQL, with more callers than connections.

Reading an expired row or a lazy relationship runs a query, and may wait for a connection. On the event loop, that wait
would also stop the calls that are about to return their connections.
"""

import asyncio
import collections
import contextlib
import functools
import json
import threading
import time
from collections.abc import Iterator

import aiohttp
import pydantic
import pytest
from sqlalchemy import ForeignKey, QueuePool, create_engine, event, make_url, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import around
from tests.examples.transactions.database_servers import Postgresql
from tests.registry.servers import owned
from tests.support.one_tenant import one_tenant_cache

CALLERS = 100
POOL_SIZE = 5
POOL_TIMEOUT_S = 15
"""Only threads wait this long. A checkout on the event loop fails immediately."""
METHODS = ("add", "by_topic", "stream_by_topic")
AUTHORS = ("ada", "grace")
STORED = [
    {"id": number, "topic": "stored", "author": {"name": name}} for number, name in enumerate(AUTHORS, 1)
]


class Base(DeclarativeBase):
    pass


class AuthorRow(Base):
    __tablename__ = "authors"
    name: Mapped[str] = mapped_column(primary_key=True)


class NoteRow(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    topic: Mapped[str] = mapped_column(index=True)
    author_name: Mapped[str] = mapped_column(ForeignKey("authors.name"))
    author: Mapped[AuthorRow] = relationship(lazy="select")


class Author(pydantic.BaseModel, from_attributes=True):
    name: str


class Note(pydantic.BaseModel, from_attributes=True):
    id: int
    topic: str
    author: Author


@rpcfw.service
class Notes:
    def __init__(self, engine):
        self.engine = engine

    def _session(self):
        with Session(self.engine) as session:
            yield session

    def add(self, topic: str, session: Session = rpcfw.Depends(_session)) -> Note:
        note = NoteRow(topic=topic, author_name="ada")
        session.add(note)
        session.commit()  # expires the row, and returns the connection to the pool
        return note

    def by_topic(self, topic: str, session: Session = rpcfw.Depends(_session)) -> list[Note]:
        return session.scalars(select(NoteRow).filter_by(topic=topic).order_by(NoteRow.id)).all()

    @rpcfw.in_thread
    def stream_by_topic(self, topic: str, session: Session = rpcfw.Depends(_session)) -> Iterator[Note]:
        yield from self.by_topic(topic, session)


@around
async def time_whole_call(call):
    started = time.perf_counter()
    yield
    rpcfw.set_reply_metadata({"seconds": str(time.perf_counter() - started)})


def time_and_hold_result(handler):
    async def handle(call):
        started = time.perf_counter()
        result = await handler(call)
        rpcfw.set_reply_metadata({"seconds": str(time.perf_counter() - started)})
        return result

    return handle


@pytest.fixture(scope="module")
def postgresql():
    with owned(Postgresql()) as server:
        asyncio.run(server.start())
        yield server


@pytest.fixture
def url(postgresql):
    """The URL of a new database with the notes in `STORED`."""
    url = make_url(postgresql.new_url()).set(drivername="postgresql+psycopg")
    engine = create_engine(url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all(NoteRow(topic="stored", author=AuthorRow(name=name)) for name in AUTHORS)
    engine.dispose()
    return url


class WatchedDatabase:
    """An engine that counts its operations by thread. Create it on the event loop."""

    def __init__(self, url):
        self.on_loop = collections.Counter()
        self.in_threads = collections.Counter()
        self._loop_thread = threading.current_thread()
        before_checkout = self._before_checkout

        class WatchedPool(QueuePool):
            def connect(self):  # the "checkout" event only fires after the wait
                before_checkout()
                return super().connect()

        self.engine = create_engine(
            url, poolclass=WatchedPool, pool_size=POOL_SIZE, max_overflow=0, pool_timeout=POOL_TIMEOUT_S
        )
        event.listen(self.engine, "before_cursor_execute", self._before_query, named=True)
        for name in ("commit", "rollback", "reset"):
            event.listen(self.engine, name, functools.partial(self._count, name))

    def _before_checkout(self):
        self._count("checkout")
        if threading.current_thread() is self._loop_thread:
            raise AssertionError("a checkout would block the event loop")

    def _before_query(self, statement, **_):
        self._count(" ".join(statement.split()))

    def _count(self, operation, *_):
        if threading.current_thread() is self._loop_thread:
            self.on_loop[operation] += 1
        else:
            self.in_threads[operation] += 1

    def close(self):
        self.engine.dispose()


@contextlib.asynccontextmanager
async def over_stub(scheme, port):
    async with rpcfw.connect(f"{scheme}://127.0.0.1:{port}", timeout_s=120) as client:

        async def call(method, topic, key):
            metadata = {":key": key} if key else {}
            notes = rpcfw.with_options(client.stub(Notes), metadata=metadata)
            if method == "add":
                return (await notes.add(topic)).model_dump()
            if method == "by_topic":
                return [note.model_dump() for note in await notes.by_topic(topic)]
            return [note.model_dump() async for note in notes.stream_by_topic(topic)]

        yield call


@contextlib.asynccontextmanager
async def over_json(port):
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", raise_for_status=True) as web:

        async def call(method, topic, key):
            headers = {"Idempotency-Key": key} if key else {}
            async with web.post(f"/Notes/{method}", json={"topic": topic}, headers=headers) as reply:
                if method == "stream_by_topic":
                    records = [json.loads(line) async for line in reply.content]
                    return [record.get("result", record) for record in records]
                return await reply.json()

        yield call


CLIENTS = {
    "native": functools.partial(over_stub, "tcp"),
    "json": over_json,
    "grpc": functools.partial(over_stub, "grpc"),
}
MIDDLEWARE = {
    "no-middleware": list,
    "around": lambda: [time_whole_call],
    "holds-result": lambda: [time_and_hold_result],
    "idempotency-cache": lambda: [one_tenant_cache()],
}


async def run_caller(call, number, has_key):
    """Call one of `METHODS`, and return a description of the failure, or None if the result is correct."""
    method = METHODS[number % len(METHODS)]
    has_key = has_key and method != "stream_by_topic"  # a stream rejects a key
    key = f"key-{number}" if has_key else None
    topic = f"topic {number}" if method == "add" else "stored"
    try:
        result = await call(method, topic, key)
        if has_key and await call(method, topic, key) != result:
            return f"{method}: the replay differs"
    except (rpcfw.RpcError, aiohttp.ClientError) as error:
        return f"{method}: {error}"
    expected = STORED
    if method == "add":
        expected = {"id": result["id"], "topic": topic, "author": {"name": "ada"}}
    if result != expected:
        return f"{method}: returned {result}"
    return None


@pytest.mark.parametrize("middleware", MIDDLEWARE)
@pytest.mark.parametrize("protocol", CLIENTS)
async def test_the_database_is_never_used_on_the_event_loop(url, protocol, middleware):
    has_key = middleware == "idempotency-cache"
    with contextlib.closing(WatchedDatabase(url)) as database:
        async with (
            rpcfw.serve(
                Notes(database.engine),
                listen="tcp://127.0.0.1:0",
                protocols=[Http(), Grpc()],
                middleware=MIDDLEWARE[middleware](),
            ) as server,
            CLIENTS[protocol](server.endpoint.port) as call,
        ):
            outcomes = await asyncio.gather(*(run_caller(call, number, has_key) for number in range(CALLERS)))
        unreturned_connections = database.engine.pool.checkedout()

    failures = collections.Counter(filter(None, outcomes))
    assert not database.on_loop, f"on the event loop: {database.on_loop}; failed calls: {failures}"
    assert not failures, f"failed calls: {failures}"
    assert database.in_threads["checkout"] >= CALLERS
    assert unreturned_connections == 0
