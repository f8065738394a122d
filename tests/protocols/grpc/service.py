"""The service that the gRPC tests call, and a server with a client."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import Peer, codec_of, framed
from tests.support.harness import EventLog, assert_idle, limits


class Gone(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    sku: str


@dataclasses.dataclass
class Row:
    name: str = ""
    tags: list[str] = dataclasses.field(default_factory=list)


@rpcfw.service("t.Lab")
class Lab:
    """`action` is an async function that `act` runs as its body."""

    def __init__(self, name="", action=None):
        self.name, self.action, self.event_log = name, action, EventLog()

    async def echo(self, data: bytes = b"") -> bytes:
        self.event_log.note("echo")
        return data

    async def who(self) -> str:
        return self.name

    async def rows(self, rows: list[Row]) -> int:
        return len(rows)

    @rpcfw.method(raises=[Gone])
    async def act(self) -> str:
        return await self.action()

    @rpcfw.method(idempotent=True)
    async def read(self) -> str:
        return await self.action()

    async def sleep(self, seconds: float) -> None:
        self.event_log.note("sleep")
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.event_log.note("cancelled")
            raise

    async def produce(self, count: int, size: int = 1) -> AsyncIterator[bytes]:
        try:
            for _ in range(count):
                self.event_log.note("produced")
                yield bytes(size)
        finally:
            self.event_log.note("closed")

    async def consume(self, wait_s: float, chunks: AsyncIterator[bytes]) -> int:
        await asyncio.sleep(wait_s)
        return sum([len(chunk) async for chunk in chunks])

    async def chat(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for chunk in chunks:
            if chunk == b"stop":
                raise rpcfw.RpcError(rpcfw.Code.ABORTED, "stopped")
            yield chunk

    @rpcfw.method(oneway=True)
    async def note(self, data: bytes) -> None:
        self.event_log.note("note")


def request(name, *arguments):
    """Return the path and the body of a gRPC request."""
    codec = codec_of(Lab, name)
    return codec.path, framed(codec.encode_request(arguments))


async def stream_of(items):
    for item in items:
        yield item


async def listed(items):
    return [item async for item in items]


async def error_of(awaitable):
    with pytest.raises(rpcfw.RpcError) as raised:
        await awaitable
    return raised.value


def grpc_url(endpoint):
    url = endpoint.address.replace("tcp://", "grpc://").replace("tls://", "grpcs://")
    return url if endpoint.port else f"{url}?protocol=grpc"


class Setup:
    """A server, and the clients that a test has opened."""

    def __init__(self, lab, server, transports, stack):
        self.lab, self.server, self.transports, self._stack = lab, server, transports, stack

    def connect(self, query="", **options):
        url = grpc_url(self.server.endpoint) + query
        self.client = rpcfw.connect(url, transports=self.transports, **{"retry": None, **options})
        self._stack.push_async_callback(self.client.close)
        return self.client.stub(Lab)

    async def peer(self, **options):
        peer = await Peer.open(self.server.endpoint, self.transports, **options)
        self._stack.callback(peer.close)
        return peer

    @property
    def connection(self):
        (connection,) = self.client.channels[0].connections
        return connection


@contextlib.asynccontextmanager
async def served(action=None, listen="mem://lab", *, protocols=None, observers=(), middleware=(), **changes):
    """Yield a `Setup`, and check afterwards that the server holds no memory. `changes` are fields of `Limits`."""
    lab, transports = Lab(action=action), default_transports()
    server = rpcfw.serve(
        lab,
        listen=listen,
        transports=transports,
        protocols=protocols or [Grpc()],
        observers=observers,
        limits=limits(**changes),
        middleware=middleware,
    )
    async with server, contextlib.AsyncExitStack() as stack:
        yield Setup(lab, server, transports, stack)
    assert_idle(server)
