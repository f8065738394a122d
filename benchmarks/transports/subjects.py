"""The rows of the table. Each has one server process, which serves both rpcfw and the bare echo."""

import asyncio
import contextlib
import enum
import functools
import ssl
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType
from typing import ClassVar

import msgspec
import trustme
import uvloop

import rpcfw
from benchmarks.drive import keep_each_in_flight, keep_in_flight
from benchmarks.http_client import Connection
from benchmarks.limits.datagrams import DATAGRAM_BYTES
from benchmarks.orders import Order, OrderBook, Orders
from benchmarks.raw import REQUEST_BYTES, AwaitedClient, BatchingClient, BatchingServer
from benchmarks.subject import Sample, Subject, Task, Workload
from benchmarks.transports.pacing import BURST, Counter, Pacer

_HOST = "127.0.0.1"
_TCP = f"tcp://{_HOST}:0"
_ORDER_ID = 7


class Case(enum.StrEnum):
    """The measurements of a row."""

    BARE = "bare"
    RPCFW = "rpcfw"
    LATENCY = "latency"
    """rpcfw with one call in flight."""
    REPLY = "reply"
    """The call with a reply over TCP, to the server of a one-way row."""


class Address(msgspec.Struct):
    """The addresses of a row's server.

    Attributes:
        urls: rpcfw's endpoints.
        bare_port: the port of the bare echo, or 0 for a Unix socket.
        folder: the folder with the Unix sockets and certificates.
    """

    urls: list[str]
    bare_port: int
    folder: str


async def _check(call: Callable[[], Awaitable[Order]]) -> None:
    order = await call()
    if order != await OrderBook().get_order(_ORDER_ID):
        raise RuntimeError(f"the server returned the wrong order: {order}")


def _port(server: asyncio.Server) -> int:
    return int(server.sockets[0].getsockname()[1])


class Tcp(Subject):
    """The native protocol over TCP. The other rows override the steps in which they differ."""

    name = "TCP, uvloop"
    workloads = frozenset({Workload.GET_ORDER})
    cases: ClassVar[tuple[Case, ...]] = (Case.BARE, Case.RPCFW, Case.LATENCY)
    event_loop: ClassVar[ModuleType] = uvloop

    def serve(self, ready: Callable[[str], None]) -> None:
        self.event_loop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        decoded = msgspec.json.decode(address, type=Address)
        measure = self._measure_bare if task.case == Case.BARE else self._measure_rpcfw
        sample: Sample = self.event_loop.run(measure(decoded, task))
        return sample

    async def _serve(self, ready: Callable[[str], None]) -> None:
        folder = tempfile.mkdtemp()
        async with self._server(folder) as server:
            urls = [str(endpoint) for endpoint in server.endpoints]
            address = Address(urls, await self._listen_bare(folder), folder)
            ready(msgspec.json.encode(address).decode())
            await server.wait_closed()

    def _server(self, folder: str) -> rpcfw.Server:
        return rpcfw.serve(OrderBook(), listen=_TCP)

    def _url(self, address: Address) -> str:
        return address.urls[0]

    async def _measure_rpcfw(self, address: Address, task: Task) -> Sample:
        async with rpcfw.connect(self._url(address)) as client:
            call = functools.partial(client.stub(Orders).get_order, _ORDER_ID)
            await _check(call)
            return await keep_in_flight(call, task.in_flight, task.seconds)

    async def _listen_bare(self, folder: str) -> int:
        loop = asyncio.get_running_loop()
        return _port(await loop.create_server(BatchingServer, _HOST, 0))

    async def _connect_bare(self, address: Address) -> AwaitedClient:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(BatchingClient, _HOST, address.bare_port)
        return client

    async def _measure_bare(self, address: Address, task: Task) -> Sample:
        with contextlib.closing(await self._connect_bare(address)) as client:
            return await keep_in_flight(client.call, task.in_flight, task.seconds)


class Asyncio(Tcp):
    """The standard library's event loop on both sides."""

    name = "TCP, asyncio"
    event_loop: ClassVar[ModuleType] = asyncio


class Unix(Tcp):
    """The native protocol over a Unix socket."""

    name = "Unix socket"

    def _server(self, folder: str) -> rpcfw.Server:
        return rpcfw.serve(OrderBook(), listen=f"unix://{folder}/rpcfw.sock")

    async def _listen_bare(self, folder: str) -> int:
        loop = asyncio.get_running_loop()
        # uvloop closes a Unix listener that nothing refers to.
        self._listener = await loop.create_unix_server(BatchingServer, f"{folder}/bare.sock")
        return 0

    async def _connect_bare(self, address: Address) -> AwaitedClient:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_unix_connection(BatchingClient, f"{address.folder}/bare.sock")
        return client


class Tls(Tcp):
    """The native protocol over TLS, with a certificate that is created for the run."""

    name = "TLS"

    def _server(self, folder: str) -> rpcfw.Server:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(Path(folder, "ca.pem"))
        certificate = authority.issue_cert(_HOST).private_key_and_cert_chain_pem
        certificate.write_to_path(Path(folder, "server.pem"))
        return rpcfw.serve(OrderBook(), listen=f"tls://{_HOST}:0?cert={folder}/server.pem")

    def _url(self, address: Address) -> str:
        return f"{address.urls[0]}?ca={address.folder}/ca.pem"

    async def _listen_bare(self, folder: str) -> int:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f"{folder}/server.pem")
        loop = asyncio.get_running_loop()
        return _port(await loop.create_server(BatchingServer, _HOST, 0, ssl=context))

    async def _connect_bare(self, address: Address) -> AwaitedClient:
        context = ssl.create_default_context(cafile=f"{address.folder}/ca.pem")
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(BatchingClient, _HOST, address.bare_port, ssl=context)
        return client


class HttpJson(Tcp):
    """HTTP/1.1 with a connection for each call in flight."""

    name = "HTTP, JSON"
    media_type = "application/json"
    encoding: ClassVar[ModuleType] = msgspec.json

    def _server(self, folder: str) -> rpcfw.Server:
        return rpcfw.serve(OrderBook(), listen=_TCP, protocols=[rpcfw.http.Http()])

    def _request(self) -> bytes:
        body: bytes = self.encoding.encode({"order_id": _ORDER_ID})
        head = (
            "POST /bench.Orders/get_order HTTP/1.1\r\n"
            f"Host: {_HOST}\r\n"
            f"Accept: {self.media_type}\r\n"
            f"Content-Type: {self.media_type}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        return head.encode() + body

    async def _measure_rpcfw(self, address: Address, task: Task) -> Sample:
        loop = asyncio.get_running_loop()
        port = rpcfw.Endpoint.parse(address.urls[0]).port
        request = self._request()
        decode: Callable[[bytes], Order] = self.encoding.Decoder(Order).decode

        async def get_order(connection: Connection) -> Order:
            return decode(await connection.send(request))

        calls = []
        with contextlib.ExitStack() as stack:
            for _ in range(task.in_flight):
                transport, connection = await loop.create_connection(Connection, _HOST, port)
                stack.callback(transport.close)
                calls.append(functools.partial(get_order, connection))
            await _check(calls[0])
            return await keep_each_in_flight(calls, task.seconds)

    async def _measure_bare(self, address: Address, task: Task) -> Sample:
        loop = asyncio.get_running_loop()
        calls = []
        with contextlib.ExitStack() as stack:
            for _ in range(task.in_flight):
                transport, client = await loop.create_connection(AwaitedClient, _HOST, address.bare_port)
                stack.callback(transport.close)
                calls.append(client.call)
            return await keep_each_in_flight(calls, task.seconds)


class HttpMsgpack(HttpJson):
    """HTTP/1.1 with msgpack bodies."""

    name = "HTTP, msgpack"
    media_type = "application/msgpack"
    encoding: ClassVar[ModuleType] = msgspec.msgpack


class Grpc(Tcp):
    """gRPC with rpcfw on both sides."""

    name = "gRPC"

    def _server(self, folder: str) -> rpcfw.Server:
        return rpcfw.serve(OrderBook(), listen=_TCP, protocols=[rpcfw.grpc.Grpc()])

    def _url(self, address: Address) -> str:
        return address.urls[0].replace("tcp://", "grpc://")


@rpcfw.service("bench.Views")
class Views:
    """The service of the one-way rows."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter

    @rpcfw.method(oneway=True)
    async def seen(self, order_id: int) -> None:
        self._counter.add()


class _BareReceiver(asyncio.Protocol, asyncio.DatagramProtocol):
    """Counts datagrams, or messages of a fixed size in a stream."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._pending = 0

    def data_received(self, data: bytes) -> None:
        count, self._pending = divmod(self._pending + len(data), REQUEST_BYTES)
        for _ in range(count):
            self._counter.add()

    def datagram_received(self, data: bytes, addr: object) -> None:
        self._counter.add()


class OneWayTcp(Tcp):
    """One-way calls over TCP."""

    name = "One-way, TCP"
    cases = (Case.BARE, Case.RPCFW, Case.REPLY)
    listen: ClassVar[tuple[str, ...]] = (_TCP,)
    """Calls with a reply go to the first endpoint, and one-way calls to the last."""

    def __init__(self) -> None:
        self._counter = Counter()

    def _server(self, folder: str) -> rpcfw.Server:
        return rpcfw.serve(OrderBook(), Views(self._counter), listen=self.listen)

    async def _listen_bare(self, folder: str) -> int:
        loop = asyncio.get_running_loop()
        # uvloop closes a Unix listener that nothing refers to.
        self._listener = await loop.create_unix_server(lambda: self._counter, f"{folder}/counter.sock")
        return await self._start_receiver()

    async def _start_receiver(self) -> int:
        loop = asyncio.get_running_loop()
        return _port(await loop.create_server(lambda: _BareReceiver(self._counter), _HOST, 0))

    async def _measure_rpcfw(self, address: Address, task: Task) -> Sample:
        if task.case == Case.REPLY:
            return await super()._measure_rpcfw(address, task)
        async with rpcfw.connect(address.urls[-1]) as client:
            views = client.stub(Views)

            async def send_burst() -> None:
                for _ in range(BURST):
                    await views.seen(_ORDER_ID)

            return await self._pace(send_burst, address, task)

    async def _measure_bare(self, address: Address, task: Task) -> Sample:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, _HOST, address.bare_port)
        messages = [bytes(REQUEST_BYTES)] * BURST

        async def send_burst() -> None:
            transport.write(b"".join(messages))

        with contextlib.closing(transport):
            return await self._pace(send_burst, address, task)

    async def _pace(self, send_burst: Callable[[], Awaitable[None]], address: Address, task: Task) -> Sample:
        loop = asyncio.get_running_loop()
        transport, pacer = await loop.create_unix_connection(Pacer, f"{address.folder}/counter.sock")
        with contextlib.closing(transport):
            return await pacer.measure(send_burst, task.seconds)


class OneWayUdp(OneWayTcp):
    """One-way calls with a datagram for each."""

    name = "One-way, UDP"
    listen = (_TCP, f"udp://{_HOST}:0")

    async def _start_receiver(self) -> int:
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _BareReceiver(self._counter), local_addr=(_HOST, 0)
        )
        return int(transport.get_extra_info("sockname")[1])

    async def _measure_bare(self, address: Address, task: Task) -> Sample:
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            asyncio.DatagramProtocol, remote_addr=(_HOST, address.bare_port)
        )
        message = bytes(DATAGRAM_BYTES)

        async def send_burst() -> None:
            for _ in range(BURST):
                transport.sendto(message)

        with contextlib.closing(transport):
            return await self._pace(send_burst, address, task)


SUBJECTS = {
    "tcp": Tcp(),
    "asyncio": Asyncio(),
    "unix": Unix(),
    "tls": Tls(),
    "http-json": HttpJson(),
    "http-msgpack": HttpMsgpack(),
    "grpc": Grpc(),
    "oneway-tcp": OneWayTcp(),
    "oneway-udp": OneWayUdp(),
}
