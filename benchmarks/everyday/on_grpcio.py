"""The service in grpcio, with its asyncio API and generated classes."""

import contextlib
from collections.abc import AsyncIterator

import grpc
from grpc.aio import ServicerContext

from benchmarks.everyday import clients, messages
from benchmarks.everyday.messages import orders_pb2, orders_pb2_grpc
from benchmarks.everyday.orders import DATACLASSES, DICTS, MODELS, ORM_ROWS
from benchmarks.everyday.subject import EverydaySubject

ListRequest = orders_pb2.ListRequest
OrderList = orders_pb2.OrderList
Checksum = orders_pb2.Checksum


class Orders(orders_pb2_grpc.OrdersServicer):
    """The service under measurement."""

    async def ListModels(self, request: ListRequest, context: ServicerContext) -> OrderList:
        return messages.from_objects(MODELS[: request.limit])

    async def ListDataclasses(self, request: ListRequest, context: ServicerContext) -> OrderList:
        return messages.from_objects(DATACLASSES[: request.limit])

    async def ListOrm(self, request: ListRequest, context: ServicerContext) -> OrderList:
        return messages.from_objects(ORM_ROWS[: request.limit])

    async def ListDicts(self, request: ListRequest, context: ServicerContext) -> OrderList:
        return messages.from_dicts(DICTS[: request.limit])

    async def Submit(self, request: OrderList, context: ServicerContext) -> Checksum:
        return Checksum(value=messages.checksum(request))


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """Run the server, and yield its host and port."""
    server = grpc.aio.server()
    orders_pb2_grpc.add_OrdersServicer_to_server(Orders(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


SUBJECT = EverydaySubject(serving, clients.over_grpc, ("grpcio", "protobuf"))
