"""An HTTP/2 client and server that tests script frame by frame. They work over any transport and in virtual time."""

import asyncio
import contextlib
import dataclasses
import struct

import ngh2

import rpcfw
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.transport import default_transports

GRPC = {"content-type": "application/grpc", "te": "trailers"}
RESPONSE = {":status": 200, "content-type": "application/grpc"}
OK = {"grpc-status": 0}


def codec_of(service, name):
    return proto_method(rpcfw.spec_of(service).methods[name])


def framed(message, flags=0):
    return struct.pack(">BI", flags, len(message)) + message


def unframed(body):
    """Return the flags and the content of each message in a body."""
    messages = []
    while body:
        flags, length = struct.unpack_from(">BI", body)
        messages.append((flags, body[5 : 5 + length]))
        body = body[5 + length :]
    return messages


def http2_frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def encoded(headers):
    pairs = headers.items() if isinstance(headers, dict) else headers
    return [(name.encode(), str(value).encode()) for name, value in pairs if value is not None]


@dataclasses.dataclass
class Received:
    """What the other end has sent on one stream."""

    headers: dict = dataclasses.field(default_factory=dict)
    trailers: dict = dataclasses.field(default_factory=dict)
    body: bytes = b""
    reset: int | None = None
    ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)

    @property
    def code(self):
        status = int({**self.headers, **self.trailers}["grpc-status"])
        return rpcfw.Code(status).name if status else "OK"


class Peer(asyncio.BufferedProtocol):
    """One end of an HTTP/2 connection. A server passes each request to `script(peer, stream)`."""

    def __init__(self, script=None, settings=None, **configuration):
        role = ngh2.Role.CLIENT if script is None else ngh2.Role.SERVER
        self.engine = ngh2.Connection(
            role, ngh2.Configuration(max_send_header_block_length=2**24, **configuration)
        )
        self.engine.initiate_connection(settings)
        self.script, self.streams, self.events = script, {}, []
        self.lost, self.is_silent = asyncio.Event(), False
        self._buffer = memoryview(bytearray(64 * 1024))

    @classmethod
    async def open(cls, endpoint, transports=None, **options):
        endpoint, peer = rpcfw.Endpoint.parse(endpoint), cls(**options)
        await (transports or default_transports())[endpoint.scheme].connect(endpoint, lambda: peer)
        return peer

    def connection_made(self, transport):
        self.link = transport
        self.flush()

    def get_buffer(self, sizehint):
        return self._buffer

    def buffer_updated(self, nbytes):
        if self.is_silent:
            return
        self.engine.receive_data(self._buffer[:nbytes])
        self._handle_events()
        self.flush()

    def _handle_events(self):
        for event in self.engine.events():
            self.is_silent = self.is_silent or isinstance(event, ngh2.ConnectionClosed)
            self.events.append(event)
            self._record(event)

    def _record(self, event):
        if not getattr(event, "stream_id", 0):
            return
        received = self.streams.setdefault(event.stream_id, Received())
        headers = received.trailers if isinstance(event, ngh2.TrailersReceived) else received.headers
        for name, value in getattr(event, "headers", ()):
            name, value = name.decode(), value.decode()
            headers[name] = f"{headers[name]}|{value}" if name in headers else value
        received.body += getattr(event, "data", b"")
        if isinstance(event, ngh2.StreamReset):
            received.reset = event.error_code
        if getattr(event, "end_stream", False) or isinstance(
            event, ngh2.TrailersReceived | ngh2.StreamClosed
        ):
            received.ended.set()
        if isinstance(event, ngh2.RequestReceived):
            self.script(self, event.stream_id)

    def connection_lost(self, exc):
        self.lost.set()
        for received in self.streams.values():
            received.ended.set()

    def seen(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    def flush(self):
        if (data := self.engine.data_to_send()) and not self.link.is_closing():
            self.link.write(data)
        self._handle_events()

    def close(self):
        if not self.lost.is_set():
            self.link.abort()

    def start(self, path, body=b"", headers=GRPC, *, end=True, verb="POST"):
        """Queue a request, and return its stream ID. It is written by the next `flush`."""
        head = {":method": verb, ":scheme": "http", ":authority": "localhost", ":path": path}
        stream = self.engine.send_request([*encoded(head), *encoded(headers)], end_stream=end and not body)
        if body:
            self.engine.send_data(stream, body, end_stream=end)
        self.streams[stream] = Received()
        return stream

    async def response(self, stream):
        self.flush()
        await self.streams[stream].ended.wait()
        return self.streams[stream]

    async def ask(self, *arguments, **options):
        return await self.response(self.start(*arguments, **options))

    def respond(self, stream, headers=RESPONSE, body=None, trailers=None, *, end=True):
        """Send a response. It ends with the last part that is given."""
        is_last = end and trailers is None
        self.engine.send_response(stream, encoded(headers), end_stream=is_last and body is None)
        if body is not None:
            self.engine.send_data(stream, body, end_stream=is_last)
        if trailers is not None:
            self.engine.send_trailers(stream, encoded(trailers))
        self.flush()


@contextlib.asynccontextmanager
async def scripted(script, settings=None, query="", **options):
    """Yield an rpcfw client of a scripted server, and the list of that server's connections."""
    transports, peers = default_transports(), []

    def accept():
        peers.append(Peer(script, settings))
        return peers[-1]

    listener = await transports["mem"].listen(rpcfw.Endpoint.parse("mem://scripted"), accept)
    try:
        options = {"retry": None, **options}
        async with rpcfw.connect(
            f"mem://scripted?protocol=grpc{query}", transports=transports, **options
        ) as client:
            yield client, peers
    finally:
        listener.close()
        for peer in peers:
            peer.close()
