"""A small HTTP/1.1 client that works over any transport, in virtual time and in simulations, and can send any bytes."""

import asyncio
import contextlib
import dataclasses
import json

import rpcfw
from rpcfw.http import Http
from rpcfw.transport import default_transports
from tests.support.harness import assert_idle, limits


@dataclasses.dataclass
class Response:
    status: int
    headers: dict
    body: bytes = b""
    trailers: dict = dataclasses.field(default_factory=dict)

    def json(self):
        return json.loads(self.body)

    def lines(self):
        return [json.loads(line) for line in self.body.splitlines()]


def request(target, body=b"", headers=None):
    """Return the bytes of a request for a target such as "GET /a". The default verb is POST. None removes a header."""
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    every = {
        "host": "localhost",
        "content-type": "application/json",
        "content-length": len(body),
        **(headers or {}),
    }
    lines = "".join(f"{name}: {value}\r\n" for name, value in every.items() if value is not None)
    return f"{'POST ' * target.startswith('/')}{target} HTTP/1.1\r\n{lines}\r\n".encode() + body


CHUNKED = {"content-length": None, "transfer-encoding": "chunked"}


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


class Connection(asyncio.BufferedProtocol):
    """One connection. It stops reading from the transport when the test stops reading responses."""

    def __init__(self):
        self.reader, self.lost = asyncio.StreamReader(), asyncio.Event()
        self._buffer = memoryview(bytearray(16 * 1024))

    @classmethod
    async def open(cls, endpoint, transports=None):
        endpoint, connection = rpcfw.Endpoint.parse(endpoint), cls()
        await (transports or default_transports())[endpoint.scheme].connect(endpoint, lambda: connection)
        return connection

    def connection_made(self, transport):
        self.link = transport
        self.reader.set_transport(transport)

    def get_buffer(self, sizehint):
        return self._buffer

    def buffer_updated(self, nbytes):
        self.reader.feed_data(self._buffer[:nbytes])

    def connection_lost(self, exc):
        self.reader.feed_eof()
        self.lost.set()

    def write(self, data):
        if not self.link.is_closing():
            self.link.write(data)

    def close(self):
        if not self.lost.is_set():
            self.link.abort()

    async def ask(self, target, body=b"", headers=None):
        self.write(request(target, body, headers))
        return await (self.head() if target.startswith("HEAD") else self.response())

    async def head(self):
        version, status, _ = (await self.reader.readuntil(b"\r\n")).split(b" ", 2)
        assert version == b"HTTP/1.1"
        return Response(int(status), await self._fields())

    async def chunk(self):
        size = int(await self.reader.readuntil(b"\r\n"), 16)
        return (await self.reader.readexactly(size + 2))[:-2] if size else b""

    async def response(self, head=None):
        response = head or await self.head()
        if "transfer-encoding" in response.headers:
            response.body = b"".join([part async for part in self._chunks()])
            response.trailers = await self._fields()
        else:
            response.body = await self.reader.readexactly(int(response.headers.get("content-length", 0)))
        return response

    async def _chunks(self):
        while part := await self.chunk():
            yield part

    async def _fields(self):
        fields = {}
        while line := (await self.reader.readuntil(b"\r\n"))[:-2].decode():
            name, value = line.split(": ", 1)
            name = name.lower()
            fields[name] = f"{fields[name]}, {value}" if name in fields else value
        return fields


class Site:
    """A running server, and the connections that a test has opened to it."""

    def __init__(self, server, transports):
        self.server, self.transports, self.connections = server, transports, []

    async def connect(self, endpoint=None):
        self.connections.append(await Connection.open(endpoint or self.server.endpoint, self.transports))
        return self.connections[-1]

    async def ask(self, target, body=b"", headers=None):
        return await (await self.connect()).ask(target, body, headers)

    async def send(self, data):
        connection = await self.connect()
        connection.write(data)
        return connection


@contextlib.asynccontextmanager
async def serving(*services, listen="mem://http", http=None, **options):
    """Serve over HTTP, and check at the end that no call has left anything behind."""
    options = {
        "transports": default_transports(),
        "limits": limits(),
        "protocols": [http or Http()],
        **options,
    }
    async with rpcfw.serve(*services, listen=listen, **options) as server:
        site = Site(server, options["transports"])
        try:
            yield site
        finally:
            for connection in site.connections:
                connection.close()
    assert_idle(server)
    assert server.connections == 0
