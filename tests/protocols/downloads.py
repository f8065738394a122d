"""A service with large responses, and a blocking client for each protocol that only reads when the test asks it to.

Run as a module, this is a server that prints its port, and then its memory use for each line of input.
"""

import asyncio
import contextlib
import socket
import ssl
import sys
from collections.abc import AsyncIterator

import msgpack
import ngh2

import rpcfw
import rpcfw.grpc
import rpcfw.http
from rpcfw._protocols.native.wire.frames import END, HEADER, HEADER_BYTES, REQUEST, frame
from rpcfw._protocols.native.wire.handshake import Hello
from tests.platforms import LOOPS
from tests.protocols.grpc.raw import GRPC, encoded, framed
from tests.resident_memory import resident_bytes

PROTOCOLS = ["http1", "http2", "grpc", "native"]
FILLER = b"\xf5"
"""The byte that responses consist of. Counting it measures a download without parsing its frames."""
WINDOW_BYTES = 1 << 30


@rpcfw.service
class Files:
    def __init__(self, size):
        self._size = size
        self.calls = 0

    @rpcfw.http.get("/whole", media_type="application/pdf")
    async def whole(self) -> bytes:
        self.calls += 1
        return FILLER * self._size

    async def tagged(self) -> bytes:
        rpcfw.set_reply_metadata({"edition": "1"})
        return await self.whole()

    async def announced(self) -> bytes:
        rpcfw.grpc.send_headers()
        return await self.whole()

    @rpcfw.http.get("/endless")
    async def endless(self) -> AsyncIterator[bytes]:
        self.calls += 1
        while True:
            yield FILLER * self._size


def serve(files, listen, **limits):
    protocols = [rpcfw.http.Http(), rpcfw.grpc.Grpc()]
    limits = rpcfw.Limits(block_threshold_s=None, busy_poll_turns=0, handshake_timeout_s=600, **limits)
    return rpcfw.serve(files, listen=listen, protocols=protocols, limits=limits, grace_s=1e6)


class Download:
    """One request on a connection of its own. `ca` enables TLS."""

    def __init__(self, port, ca):
        self.received = 0
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.settimeout(120)
        self.socket.connect(("127.0.0.1", port))
        if ca:
            context = ssl.create_default_context(cafile=ca)
            self.socket = context.wrap_socket(self.socket, server_hostname="localhost")

    def request(self, protocol, method, timeout_s=None):
        if protocol == "http1":
            self.socket.sendall(f"GET /{method} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        elif protocol == "native":
            self._request_natively(method)
        else:
            self._request_over_http2(protocol, method, timeout_s)

    def _request_natively(self, method):
        self.socket.sendall(Hello(rpcfw.ConnectionLimits(window_bytes=WINDOW_BYTES)).pack())
        with self.socket.makefile("rb") as file:
            length = HEADER.unpack(file.read(HEADER_BYTES))[0]
            methods = Hello.unpack(file.read(length)).services["Files"][1]
        self.socket.sendall(frame(REQUEST, END, methods[method].id, 1, 0, msgpack.packb({})))

    def _request_over_http2(self, protocol, method, timeout_s):
        engine = ngh2.Connection(ngh2.Role.CLIENT)
        engine.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES})
        engine.set_local_window_size(WINDOW_BYTES)
        headers = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": f"/{method}"}
        body = b""
        if protocol in ("grpc", "grpc-web"):
            headers |= {":method": "POST", ":path": f"/Files/{method.title()}", **GRPC}
            headers["content-type"] = f"application/{protocol}"
            headers["grpc-timeout"] = timeout_s and f"{timeout_s}S"
            body = framed(b"")
        engine.send_data(engine.send_request(encoded(headers)), body, end_stream=True)
        self.socket.sendall(engine.data_to_send())

    def read_to(self, size):
        """Read until `size` bytes of the response have arrived. Return False if the connection ends first."""
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            while self.received < size and (data := self.socket.recv(65536)):
                self.received += data.count(FILLER)
        return self.received >= size


async def report_memory(listen, item_bytes, budget_bytes):
    files = Files(item_bytes)
    async with serve(files, listen, max_memory_bytes=budget_bytes) as server:
        print(server.endpoint.port, flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(files.calls, resident_bytes(), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=LOOPS[sys.argv[1]]) as runner:
        runner.run(report_memory(sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
