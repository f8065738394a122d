"""Subjects that make the gRPC calls of peers/orders.proto. Each is a pair of a server and a client.

Every server builds each reply from the same plain values, and every client reads all fields of an order. Without that,
protobuf messages would skip the conversion to and from Python objects that rpcfw's dataclasses require.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import grpc

import rpcfw
from benchmarks import drive
from benchmarks.orders import Item, Order
from benchmarks.peers.contents import KEPT, ORDER_NUMBER, check_order, check_tick, order_fields, tick_fields
from benchmarks.peers.links import HOST, AsyncioPeer, Link
from benchmarks.peers.on_grpc_aio import OPTIONS, orders_pb2, orders_pb2_grpc
from benchmarks.production import workload
from benchmarks.subject import LARGE_BYTES, STREAM_ITEMS, Sample, Task, Workload

ORDERS = [order_fields(number) for number in range(KEPT)]
TICKS = [tick_fields(number) for number in range(KEPT)]


@dataclasses.dataclass
class Tick:
    """An item of a stream."""

    number: int
    size: int
    price: float
    symbol: str


@rpcfw.service("bench.Orders")
class Orders:
    """The service in rpcfw. Its wire format is that of orders.proto."""

    async def get_order(self, value: int) -> Order:
        row = ORDERS[value]
        return Order(row["id"], row["user"], [Item(**item) for item in row["items"]], row["note"])

    async def echo(self, data: bytes) -> bytes:
        return data

    async def list_ticks(self, value: int) -> AsyncIterator[Tick]:
        for number in range(value):
            yield Tick(**TICKS[number % KEPT])


@rpcfw.service("bench.Orders")
class ModelOrders:
    """The unary method with pydantic models."""

    async def get_order(self, value: int) -> workload.Order:
        return workload.Order(**ORDERS[value])


class OrdersServicer(orders_pb2_grpc.OrdersServicer):
    """The service for servers with grpcio's API."""

    async def GetOrder(self, request: Any, context: Any) -> Any:
        return orders_pb2.Order(**ORDERS[request.value])

    async def Echo(self, request: Any, context: Any) -> Any:
        return orders_pb2.Body(data=request.data)

    async def ListTicks(self, request: Any, context: Any) -> AsyncIterator[Any]:
        for number in range(request.value):
            yield orders_pb2.Tick(**TICKS[number % KEPT])


class GrpcAioStub:
    """A stock grpc.aio stub, with the methods of `Orders`."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub = orders_pb2_grpc.OrdersStub(channel)

    def get_order(self, value: int) -> Any:
        return self._stub.GetOrder(orders_pb2.Number(value=value))

    async def echo(self, data: bytes) -> Any:
        return (await self._stub.Echo(orders_pb2.Body(data=data))).data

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


async def read_order(stub: Any) -> object:
    """Get an order, and return the values of all its fields."""
    order = await stub.get_order(ORDER_NUMBER)
    return order.id, order.user, [(item.sku, item.qty, item.price) for item in order.items], order.note


class GrpcSubject(AsyncioPeer):
    """A server that is called by `client` over one connection. Here, `Workload.ECHO` sends `LARGE_BYTES`."""

    workloads = frozenset({Workload.GET_ORDER, Workload.ECHO, Workload.SERVER_STREAM})

    def __init__(self, client: Callable[[int], AbstractAsyncContextManager[Any]] = grpc_aio_client) -> None:
        self.client = client

    async def connect(self, port: int) -> Link:
        raise NotImplementedError("this subject has its own load generator")

    async def _work(self, port: int, task: Task) -> Sample:
        body = os.urandom(LARGE_BYTES)
        async with self.client(port) as stub:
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


class RpcfwServer(GrpcSubject):
    """rpcfw with its default settings, serving gRPC on the port of the native protocol."""

    name = "rpcfw"
    packages = ("rpcfw", "ngh2", "protobuf", "uvloop")

    async def start(self) -> tuple[int, int]:
        self._server = rpcfw.serve(Orders(), listen=f"tcp://{HOST}:0", protocols=[rpcfw.grpc.Grpc()])
        await self._server.start()
        return self._server.endpoint.port, os.getpid()


class GrpcAioClient(RpcfwServer):
    """The grpc.aio client. It calls rpcfw's server, because a slower server would not keep a client busy."""

    name = "grpc.aio"
    packages = ("grpcio", "protobuf", "uvloop")


class GrpcAioServer(GrpcSubject):
    """The grpc.aio server on uvloop."""

    name = "grpc.aio"
    packages = ("grpcio", "protobuf", "uvloop")
    module = "grpc.aio"

    async def start(self) -> tuple[int, int]:
        self._server = importlib.import_module(self.module).server(options=OPTIONS)
        orders_pb2_grpc.add_OrdersServicer_to_server(OrdersServicer(), self._server)
        port = self._server.add_insecure_port(f"{HOST}:0")
        await self._server.start()
        return port, os.getpid()


class PygrpcNativeServer(GrpcAioServer):
    """A replacement for the grpc.aio server that implements HTTP/2 and gRPC in Rust."""

    name = "pygrpc-native"
    packages = ("pygrpc-native", "protobuf", "uvloop")
    module = "pygrpc_native.aio"


SUBJECTS = {
    "rpcfw_server": RpcfwServer(),
    "grpc_aio_server": GrpcAioServer(),
    "pygrpc_native_server": PygrpcNativeServer(),
    "rpcfw_client": RpcfwServer(rpcfw_client),
    "grpc_aio_client": GrpcAioClient(),
}
