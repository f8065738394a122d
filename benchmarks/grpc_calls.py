"""Subjects that make the gRPC calls of peers/orders.proto. Each is a pair of a server and a client.

Every server builds each reply from the same plain values, and every client reads all fields of an order. Without that,
protobuf messages would skip the conversion to and from Python objects that rpcfw's dataclasses require.
"""

# grpcio and the generated modules have no type hints.
# mypy: disable-error-code="import-untyped, misc"

import asyncio
import dataclasses
import functools
import importlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    closing,
    contextmanager,
)
from typing import Any, ClassVar

import grpc
import ngh2
import pydantic
from google.protobuf.wrappers_pb2 import StringValue

import rpcfw
import rpcfw.blocking
from benchmarks import drive
from benchmarks.orders import Item, Order
from benchmarks.peers.contents import KEPT, ORDER_NUMBER, check_order, check_tick, order_fields, tick_fields
from benchmarks.peers.links import HOST, AsyncioPeer, Link
from benchmarks.peers.on_grpc_aio import OPTIONS, orders_pb2, orders_pb2_grpc
from benchmarks.production import workload
from benchmarks.subject import LARGE_BYTES, STREAM_ITEMS, Sample, Task, Workload

ORDERS = [order_fields(number) for number in range(KEPT)]
TICKS = [tick_fields(number) for number in range(KEPT)]
TEXT = "x" * LARGE_BYTES
Client = Callable[[int], AbstractAsyncContextManager[Any]]
SyncClient = Callable[[int], AbstractContextManager[Any]]

_HEADERS = [  # like those of grpcio
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/bench.Orders/GetOrder"),
    (b":authority", HOST.encode()),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
    (b"grpc-accept-encoding", b"identity, deflate, gzip"),
    (b"user-agent", b"benchmark"),
]
_NUMBER = orders_pb2.Number(value=ORDER_NUMBER).SerializeToString()
_REQUEST = b"\0" + len(_NUMBER).to_bytes(4) + _NUMBER


@dataclasses.dataclass
class Tick:
    """An item of a stream."""

    number: int
    size: int
    price: float
    symbol: str


@rpcfw.service("bench.Orders")
class Orders:
    """The service in rpcfw. Its wire format is that of orders.proto, and `echo_text` uses that of `StringValue`."""

    async def get_order(self, value: int) -> Order:
        row = ORDERS[value]
        return Order(row["id"], row["user"], [Item(**item) for item in row["items"]], row["note"])

    async def echo(self, data: bytes) -> bytes:
        return data

    async def echo_text(self, value: str) -> str:
        return value

    async def list_ticks(self, value: int) -> AsyncIterator[Tick]:
        for number in range(value):
            yield Tick(**TICKS[number % KEPT])


@rpcfw.service("bench.Orders")
class ModelOrders:
    """The unary method with pydantic models."""

    async def get_order(self, value: int) -> workload.Order:
        return workload.Order(**ORDERS[value])


class ValidatedOrder(workload.Order):
    """An order that the compiled protobuf codec does not support."""

    @pydantic.field_validator("user")
    @classmethod
    def _check(cls, user: str) -> str:
        return user


@rpcfw.service("bench.Orders")
class ValidatedOrders:
    """The unary method with a validator."""

    async def get_order(self, value: int) -> ValidatedOrder:
        return ValidatedOrder(**ORDERS[value])


class OrdersServicer(orders_pb2_grpc.OrdersServicer):
    """The service for servers with grpcio's API."""

    async def GetOrder(self, request: Any, context: Any) -> Any:
        return orders_pb2.Order(**ORDERS[request.value])

    async def Echo(self, request: Any, context: Any) -> Any:
        return orders_pb2.Body(data=request.data)

    async def ListTicks(self, request: Any, context: Any) -> AsyncIterator[Any]:
        for number in range(request.value):
            yield orders_pb2.Tick(**TICKS[number % KEPT])


def _echo_text(request: StringValue, context: object) -> StringValue:
    return StringValue(value=request.value)


async def _echo_text_async(request: StringValue, context: object) -> StringValue:
    return StringValue(value=request.value)


def _add_echo_text(server: Any, echo: Callable[[StringValue, object], object]) -> None:
    """Add `EchoText` to a server with grpcio's API. In orders.proto, every other peer would have to implement it."""
    handler = grpc.unary_unary_rpc_method_handler(echo, StringValue.FromString, StringValue.SerializeToString)
    service = grpc.method_handlers_generic_handler("bench.Orders", {"EchoText": handler})
    server.add_generic_rpc_handlers([service])


def _echo_text_on(channel: Any) -> Any:
    """Return the function that calls `EchoText`, as a generated stub creates it."""
    return channel.unary_unary(
        "/bench.Orders/EchoText",
        StringValue.SerializeToString,
        StringValue.FromString,
        _registered_method=True,
    )


class GrpcioStub:
    """A stock blocking grpcio stub, with unary methods of `Orders`."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._stub = orders_pb2_grpc.OrdersStub(channel)
        self._echo_text = _echo_text_on(channel)

    def get_order(self, value: int) -> Any:
        return self._stub.GetOrder(orders_pb2.Number(value=value))

    def echo_text(self, value: str) -> Any:
        return self._echo_text(StringValue(value=value)).value


class GrpcAioStub:
    """A stock grpc.aio stub, with the methods of `Orders`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub = orders_pb2_grpc.OrdersStub(channel)
        self._echo_text = _echo_text_on(channel)

    def get_order(self, value: int) -> Any:
        return self._stub.GetOrder(orders_pb2.Number(value=value))

    async def echo(self, data: bytes) -> Any:
        return (await self._stub.Echo(orders_pb2.Body(data=data))).data

    async def echo_text(self, value: str) -> Any:
        return (await self._echo_text(StringValue(value=value))).value

    def list_ticks(self, value: int) -> Any:
        return self._stub.ListTicks(orders_pb2.Number(value=value))


@asynccontextmanager
async def grpc_aio_client(port: int) -> AsyncIterator[GrpcAioStub]:
    async with grpc.aio.insecure_channel(f"{HOST}:{port}", options=OPTIONS) as channel:
        yield GrpcAioStub(channel)


@asynccontextmanager
async def rpcfw_client(port: int) -> AsyncIterator[Orders]:
    async with rpcfw.connect(f"grpc://{HOST}:{port}") as client:
        yield client.stub(Orders)


@contextmanager
def grpcio_client(port: int) -> Iterator[GrpcioStub]:
    with grpc.insecure_channel(f"{HOST}:{port}", options=OPTIONS) as channel:
        yield GrpcioStub(channel)


@contextmanager
def blocking_client(port: int, service: type = Orders) -> Iterator[Any]:
    with rpcfw.blocking.connect(f"grpc://{HOST}:{port}") as client:
        yield client.stub(service)


async def read_order(stub: Any) -> object:
    """Get an order, and return the values of all its fields."""
    return values_of(await stub.get_order(ORDER_NUMBER))


def values_of(order: Any) -> object:
    """Return the values of all fields of an order."""
    return order.id, order.user, [(item.sku, item.qty, item.price) for item in order.items], order.note


class BurstConnection(asyncio.Protocol):
    """A minimal client that sends a burst of calls in one write. A stock client cannot keep a server busy."""

    def __init__(self) -> None:
        self._http2 = ngh2.Connection(ngh2.Role.CLIENT)
        self._bodies: dict[int, bytes] = {}
        self._succeeded = self._closed = 0
        self._replies: asyncio.Future[list[bytes]] = asyncio.Future()

    def send(self, calls: int) -> asyncio.Future[list[bytes]]:
        """Make the calls, and return their length-prefixed replies."""
        self._bodies, self._succeeded, self._closed, self._replies = {}, 0, 0, asyncio.Future()
        for _ in range(calls):
            stream = self._http2.send_request(_HEADERS)
            self._http2.send_data(stream, _REQUEST, end_stream=True)
            self._bodies[stream] = b""
        self._transport.write(self._http2.data_to_send())
        return self._replies

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._http2.initiate_connection()
        self._http2.set_local_window_size(1 << 30)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._replies.done():
            self._replies.set_exception(exc or ConnectionError("the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._http2.receive_data(data)
        for event in self._http2.events():
            if isinstance(event, ngh2.DataReceived):
                self._bodies[event.stream_id] += event.data
            elif isinstance(event, ngh2.TrailersReceived) and (b"grpc-status", b"0") in event.headers:
                self._succeeded += 1
            elif isinstance(event, ngh2.StreamClosed):
                self._closed += 1
        if self._closed > self._succeeded:
            raise RuntimeError("a call ended without the status OK")  # asyncio passes it to connection_lost
        if self._closed == len(self._bodies) and not self._replies.done():
            self._replies.set_result(list(self._bodies.values()))
        self._transport.write(self._http2.data_to_send())


async def send_bursts(port: int, task: Task) -> Sample:
    """Measure bursts of calls. Raises RuntimeError if a call fails or has a wrong reply."""
    transport, connection = await asyncio.get_running_loop().create_connection(BurstConnection, HOST, port)
    with closing(transport):
        (reply,) = await connection.send(1)
        check_order(orders_pb2.Order.FromString(reply[5:]), object, ORDER_NUMBER)

        async def burst() -> None:
            if await connection.send(task.in_flight) != [reply] * task.in_flight:
                raise RuntimeError("the replies to the same request differ")

        sample = await drive.keep_in_flight(burst, 1, task.seconds)
    return dataclasses.replace(sample, count=sample.count * task.in_flight)


class GrpcSubject(AsyncioPeer):
    """A server that is called over one connection, by `client` or, if that is None, in bursts.

    Here, `Workload.ECHO` sends `LARGE_BYTES`, and `Workload.LARGE_ECHO` sends a string of that size.
    """

    workloads = frozenset({Workload.GET_ORDER, Workload.ECHO, Workload.LARGE_ECHO, Workload.SERVER_STREAM})

    def __init__(self, client: Client | None = grpc_aio_client) -> None:
        self.client = client

    async def connect(self, port: int) -> Link:
        raise NotImplementedError("this subject has its own load generator")

    async def _work(self, port: int, task: Task) -> Sample:
        if self.client is None:
            return await send_bursts(port, task)
        body = os.urandom(LARGE_BYTES)
        async with self.client(port) as stub:
            if task.workload is Workload.LARGE_ECHO:
                check_text(await stub.echo_text(TEXT))
                return await drive.keep_in_flight(lambda: stub.echo_text(TEXT), task.in_flight, task.seconds)
            await check_replies(stub, body)
            if task.workload is Workload.SERVER_STREAM:
                return await drive.drain(lambda: stub.list_ticks(STREAM_ITEMS), STREAM_ITEMS, task.seconds)
            call: Callable[[], Awaitable[object]] = functools.partial(read_order, stub)
            if task.workload is Workload.ECHO:
                call = functools.partial(stub.echo, body)
            return await drive.keep_in_flight(call, task.in_flight, task.seconds)


async def check_replies(stub: Any, body: bytes) -> None:
    """Call each method once. Raises RuntimeError if a reply has a wrong value."""
    check_order(await stub.get_order(ORDER_NUMBER), object, ORDER_NUMBER)
    for number, tick in enumerate([tick async for tick in stub.list_ticks(10)]):
        check_tick(tick, number)
    if await stub.echo(body) != body:
        raise RuntimeError("the echo differs from the request")


def check_text(echo: str) -> None:
    """Raise RuntimeError unless a reply is `TEXT`."""
    if echo != TEXT:
        raise RuntimeError("the echo differs from the request")


class RpcfwServer(GrpcSubject):
    """rpcfw with its default settings, serving gRPC on the port of the native protocol."""

    name = "rpcfw"
    packages: ClassVar[tuple[str, ...]] = ("rpcfw", "ngh2", "protobuf", "uvloop")
    setting = "all defaults"

    def __init__(self, client: Client | None = grpc_aio_client, service: type = Orders) -> None:
        super().__init__(client)
        self._service = service

    async def start(self) -> tuple[int, int]:
        self._server = rpcfw.serve(self._service(), listen=f"tcp://{HOST}:0", protocols=[rpcfw.grpc.Grpc()])
        await self._server.start()
        return self._server.endpoint.port, os.getpid()


class GrpcAioClient(RpcfwServer):
    """The grpc.aio client. It calls rpcfw's server, because a slower server would not keep a client busy."""

    name = "grpc.aio"
    packages = ("grpcio", "protobuf", "uvloop")


class RpcfwSyncClient(RpcfwServer):
    """A blocking client that calls rpcfw's server, with a thread for each call in flight."""

    workloads = frozenset({Workload.GET_ORDER, Workload.LARGE_ECHO})

    def __init__(self, client: SyncClient) -> None:
        super().__init__()
        self._sync_client = client

    async def _work(self, port: int, task: Task) -> Sample:
        with self._sync_client(port) as stub:  # it blocks the event loop, which has nothing else to run
            if task.workload is Workload.LARGE_ECHO:
                check_text(stub.echo_text(TEXT))
                return drive.keep_threads_busy([lambda: stub.echo_text(TEXT)] * task.in_flight, task.seconds)
            check_order(stub.get_order(ORDER_NUMBER), object, ORDER_NUMBER)
            calls = [lambda: values_of(stub.get_order(ORDER_NUMBER))] * task.in_flight
            return drive.keep_threads_busy(calls, task.seconds)


class GrpcioClient(RpcfwSyncClient):
    """The blocking grpcio client."""

    name = "grpcio"
    packages = ("grpcio", "protobuf")


class GrpcioServer(GrpcSubject):
    """The grpcio server with a thread pool."""

    name = "grpcio"
    packages = ("grpcio", "protobuf")
    setting = "sync API, protobuf messages"
    workloads = frozenset({Workload.LARGE_ECHO})

    async def start(self) -> tuple[int, int]:
        self._server = grpc.server(ThreadPoolExecutor(), options=OPTIONS)
        _add_echo_text(self._server, _echo_text)
        port = self._server.add_insecure_port(f"{HOST}:0")
        self._server.start()
        return port, os.getpid()


class GrpcAioServer(GrpcSubject):
    """The grpc.aio server on uvloop."""

    name = "grpc.aio"
    packages = ("grpcio", "protobuf", "uvloop")
    setting = "asyncio API on uvloop, protobuf messages"

    def server(self) -> Any:
        return grpc.aio.server(options=OPTIONS)

    async def start(self) -> tuple[int, int]:
        self._server = self.server()
        orders_pb2_grpc.add_OrdersServicer_to_server(OrdersServicer(), self._server)
        _add_echo_text(self._server, _echo_text_async)
        port = self._server.add_insecure_port(f"{HOST}:0")
        await self._server.start()
        return port, os.getpid()


class PygrpcNativeServer(GrpcAioServer):
    """A replacement for the grpc.aio server that implements HTTP/2 and gRPC in Rust."""

    name = "pygrpc-native"
    packages = ("pygrpc-native", "protobuf", "uvloop")
    setting = "asyncio API on uvloop, protobuf messages, one I/O thread for its one core"

    def server(self) -> Any:
        return importlib.import_module("pygrpc_native.aio").Server(options=OPTIONS, io_threads=1)


SUBJECTS = {
    "rpcfw_bursts": RpcfwServer(None),
    "rpcfw_pydantic_bursts": RpcfwServer(None, ModelOrders),
    "grpc_aio_bursts": GrpcAioServer(None),
    "pygrpc_native_bursts": PygrpcNativeServer(None),
    "rpcfw_server": RpcfwServer(),
    "grpc_aio_server": GrpcAioServer(),
    "pygrpc_native_server": PygrpcNativeServer(),
    "rpcfw_client": RpcfwServer(rpcfw_client),
    "grpc_aio_client": GrpcAioClient(),
    "grpcio_server": GrpcioServer(),
    "rpcfw_blocking": RpcfwSyncClient(blocking_client),
    "rpcfw_pydantic_blocking": RpcfwSyncClient(functools.partial(blocking_client, service=ModelOrders)),
    "grpcio_client": GrpcioClient(grpcio_client),
}
