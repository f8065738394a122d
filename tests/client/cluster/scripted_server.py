"""A native server whose heartbeats, replies and connections are controlled by the test, and a client for it."""

import asyncio
import contextlib

import msgpack

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw._protocols.native.wire.frames import END, GOAWAY, HEADER, HELLO, PING, PONG, REPLY, REQUEST, frame
from rpcfw._protocols.native.wire.handshake import Hello, MethodEntry
from rpcfw.balancer import RoundRobin
from rpcfw.registry import StaticRegistry
from rpcfw.transport import MemoryTransport
from tests.client.cluster.fleet import Desk
from tests.seed import seeded_rng
from tests.support.virtual_time import now

VERSION = "2.5"
SERVICES = {"tests.Desk": (VERSION, {"who": MethodEntry(1, rpcfw.spec_of(Desk).methods["who"].fingerprint)})}


class ScriptedConnection(asyncio.BufferedProtocol):
    """The server's end of a connection.

    Attributes:
        pings: the times at which pings arrived.
        is_silent: whether the answers to pings and calls are withheld.
    """

    def __init__(self, server):
        self.pings = []
        self.is_silent = server.is_silent
        self._server = server
        self._buffer = bytearray(4096)
        self._unread = b""
        self._withheld = []

    def connection_made(self, transport):
        self.link = transport
        self._server.connections.append(self)

    def get_buffer(self, sizehint):
        return self._buffer

    def buffer_updated(self, nbytes):
        self._unread += self._buffer[:nbytes]
        while self._unread:
            length, kind, _, _, stream, extra = HEADER.unpack_from(self._unread)
            self._unread = self._unread[HEADER.size + length :]
            if kind == HELLO:
                self.link.write(Hello(rpcfw.ConnectionLimits(), SERVICES).pack())
                self._server.on_handshake(self)
            elif kind == PING:
                self.pings.append(now())
                self._answer(frame(PONG, 0, 0, 0, extra, msgpack.packb(self._server.status)))
            elif kind == REQUEST and self._server.answers_calls:
                self._answer(frame(REPLY, END, 0, stream, 0, msgpack.packb(self._server.name)))

    def _answer(self, data):
        if self.is_silent:
            self._withheld.append(data)
        else:
            self.link.write(data)

    def resume(self):
        """Send the withheld answers, and answer immediately from now on."""
        self.is_silent = False
        self.link.write(b"".join(self._withheld))
        self._withheld.clear()

    def send_away(self, code=rpcfw.Code.UNAVAILABLE):
        """Ask the client to close the connection."""
        self.link.write(frame(GOAWAY, 0, 0, 0, int(code), b"please reconnect"))


class ScriptedServer:
    """A server of `Desk.who`.

    Attributes:
        status: the content of its heartbeats.
        is_silent: whether new connections withhold everything but the handshake.
        on_handshake: called with each connection that has been sent the handshake.
    """

    def __init__(self, name="a", **status):
        self.name = name
        self.status = {"running": 0, **status}
        self.is_silent = False
        self.answers_calls = True
        self.on_handshake = lambda connection: None
        self.connections = []


class Network(MemoryTransport):
    """Connects a client to scripted servers, and records what the client does.

    Attributes:
        attempts: the times of the connection attempts.
        error: if set, connection attempts raise it.
        delay_s: how long connecting takes.
    """

    def __init__(self, *servers):
        super().__init__()
        self.servers = servers
        self.attempts = []
        self.events = []
        self.error = None
        self.delay_s = 0

    async def connect(self, endpoint, receiver):
        self.attempts.append(now())
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        if self.error is not None:
            raise self.error
        return await super().connect(endpoint, receiver)

    @contextlib.asynccontextmanager
    async def client(self, registry=None, pool_size=1, **cluster):
        """Start the servers, and yield a client that watches them. `cluster` overrides `ClusterOptions`."""
        asyncio.get_running_loop().new_rng = seeded_rng  # for the jitter of pings and retries
        urls = [f"mem://{server.name}" for server in self.servers]
        for url, server in zip(urls, self.servers, strict=True):
            await self.listen(rpcfw.Endpoint.parse(url), lambda server=server: ScriptedConnection(server))
        async with rpcfw.connect(
            registry or StaticRegistry(urls),
            transports={"mem": self},
            options=rpcfw.ConnectionOptions(pool_size=pool_size, keepalive_s=1000),  # only heartbeats ping
            cluster=rpcfw.ClusterOptions(on_event=self.events.append, **cluster),
            balancer=RoundRobin(),
            timeout_s=None,
            retry=None,
        ) as client:
            client.watch(Desk)
            yield client

    def kinds(self):
        """Return the kinds of the events so far, other than ADDED."""
        return [event.kind for event in self.events if event.kind is not EventKind.ADDED]

    def reasons(self, kind):
        """Return the reasons of the events of one kind."""
        return [event.reason for event in self.events if event.kind is kind]


async def skip_turns(count):
    """Let the event loop run this many iterations."""
    for _ in range(count):
        await asyncio.sleep(0)
