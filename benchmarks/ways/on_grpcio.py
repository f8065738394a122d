"""grpcio's blocking streams, and grpc.aio's new connections."""

import contextlib
import importlib
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from benchmarks.peers.links import HOST
from benchmarks.peers.on_grpc_aio import OrderBook, orders_pb2, orders_pb2_grpc
from benchmarks.peers.schemas import generated
from benchmarks.subject import Subject
from benchmarks.ways.subject import AsyncWays, BlockingWays, count_items, make_certificates, make_items

with generated("python", "grpc_python", schema=Path(__file__).with_name("streams.proto")):
    streams_pb2: Any = importlib.import_module("ways.streams_pb2")
    streams_pb2_grpc: Any = importlib.import_module("ways.streams_pb2_grpc")

# By default, channels of one process share their connections.
_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def _messages(count: int, size: int) -> Iterator[Any]:
    return (streams_pb2.Item(data=item) for item in make_items(count, size))


class Streams(streams_pb2_grpc.StreamsServicer):
    """The server's methods, with the names that gRPC requires."""

    def Download(self, request: Any, context: Any) -> Iterator[Any]:
        return _messages(request.count, request.size)

    def Upload(self, messages: Iterator[Any], context: Any) -> Any:
        return streams_pb2.Items(count=count_items(message.data for message in messages))

    def Relay(self, messages: Iterator[Any], context: Any) -> Iterator[Any]:
        yield from messages


def _serve_blocking(ready: Callable[[str], None]) -> None:
    server = grpc.server(ThreadPoolExecutor())
    streams_pb2_grpc.add_StreamsServicer_to_server(Streams(), server)
    port = server.add_insecure_port(f"{HOST}:0")
    server.start()
    ready(f"{HOST}:{port}")
    server.wait_for_termination()


class StreamClient:
    """The calls of `Streams`."""

    def __init__(self, address: str) -> None:
        channel = grpc.insecure_channel(address, _OPTIONS)
        self._stub = streams_pb2_grpc.StreamsStub(channel)
        self.close = channel.close

    def download(self, count: int, size: int) -> int:
        messages = self._stub.Download(streams_pb2.Items(count=count, size=size))
        return count_items(message.data for message in messages)

    def upload(self, count: int, size: int) -> int:
        return self._stub.Upload(_messages(count, size)).count

    def relay(self, count: int, size: int) -> int:
        return count_items(message.data for message in self._stub.Relay(_messages(count, size)))


@contextlib.asynccontextmanager
async def _serving() -> AsyncIterator[str]:
    authority, certificate = make_certificates()
    key_and_chain = certificate.read_bytes()
    server = grpc.aio.server()
    orders_pb2_grpc.add_OrdersServicer_to_server(OrderBook(), server)
    port = server.add_insecure_port(f"{HOST}:0")
    tls_port = server.add_secure_port(
        f"{HOST}:0", grpc.ssl_server_credentials([(key_and_chain, key_and_chain)])
    )
    await server.start()
    yield f"{HOST}:{port} {HOST}:{tls_port} {authority}"


class AsyncClient:
    """Calls on new connections. Like rpcfw's client, it is given the authority's file for each one."""

    def __init__(self, address: str) -> None:
        self._target, self._tls_target, authority = address.split()
        self._authority = Path(authority)

    async def connect(self, number: int) -> int:
        return await _call_once(grpc.aio.insecure_channel(self._target, _OPTIONS), number)

    async def connect_tls(self, number: int) -> int:
        credentials = grpc.ssl_channel_credentials(self._authority.read_bytes())
        return await _call_once(grpc.aio.secure_channel(self._tls_target, credentials, _OPTIONS), number)

    async def aclose(self) -> None:
        """Do nothing, because each call closes its channel."""


async def _call_once(channel: Any, number: int) -> int:
    async with channel:
        order = await orders_pb2_grpc.OrdersStub(channel).GetOrder(orders_pb2.Number(value=number))
        return order.id


SUBJECTS: dict[str, Subject] = {
    "blocking": BlockingWays(_serve_blocking, StreamClient),
    "async": AsyncWays(_serving, AsyncClient),
}
