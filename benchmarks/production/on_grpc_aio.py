"""The production call in grpc.aio, with interceptors, protobuf messages and its own round-robin policy."""

import asyncio
import contextlib
import contextvars
import functools
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc

from benchmarks.peers.contents import ORDER_NUMBER, check_order
from benchmarks.peers.schemas import generated
from benchmarks.production.peer_parts import USAGE, authenticate, durations
from benchmarks.production.subject import PlaceOrder, ProductionSubject
from benchmarks.production.workload import FIELDS, NOTE, SERVERS, TIMEOUT_S

with generated("python"):
    from peers import orders_pb2

Order = orders_pb2.Order  # the request is an order without an ID and a user
PATH = "/bench.Shop/PlaceOrder"
_user: contextvars.ContextVar[str] = contextvars.ContextVar("user")


class Interceptor(grpc.aio.ServerInterceptor):
    """Runs an async function around each call. It wraps each method only once."""

    def __init__(self, around: Any) -> None:
        self._wrap = functools.cache(
            lambda handler: handler._replace(unary_unary=functools.partial(around, handler.unary_unary))
        )

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        return self._wrap(await continuation(handler_call_details))


async def record_metrics(handler: Any, request: Any, context: Any) -> Any:
    began, status = time.perf_counter(), "ERROR"
    try:
        reply = await handler(request, context)
        status = "OK"
        return reply
    finally:
        durations(PATH, status).observe(time.perf_counter() - began)


async def log_in(handler: Any, request: Any, context: Any) -> Any:
    user = authenticate(dict(context.invocation_metadata()).get("authorization", ""))
    if user is None:
        return await context.abort(grpc.StatusCode.UNAUTHENTICATED, "invalid token")
    _user.set(user)
    return await handler(request, context)


async def count_usage(handler: Any, request: Any, context: Any) -> Any:
    try:
        return await handler(request, context)
    finally:
        USAGE[_user.get()] += 1


async def get_user() -> str:
    return _user.get()


async def place_order(cart: Any, context: Any) -> Any:
    user = await get_user()
    await asyncio.sleep(0)
    return Order(id=ORDER_NUMBER, user=user, items=cart.items, note=cart.note)


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """Run the servers, and yield a target that lists their addresses."""
    method = grpc.unary_unary_rpc_method_handler(place_order, Order.FromString, Order.SerializeToString)
    addresses = []
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(SERVERS):
            server = grpc.aio.server(interceptors=[*map(Interceptor, (record_metrics, log_in, count_usage))])
            server.add_generic_rpc_handlers(
                [grpc.method_handlers_generic_handler("bench.Shop", {"PlaceOrder": method})]
            )
            addresses.append(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
            await server.start()
            stack.push_async_callback(server.stop, None)
        yield f"ipv4:{','.join(addresses)}"


class ClientMetrics(grpc.aio.UnaryUnaryClientInterceptor):
    """Records the duration of each call."""

    async def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        began = time.perf_counter()
        call = await continuation(client_call_details, request)
        status = await call.code()
        durations(PATH, status.name).observe(time.perf_counter() - began)
        return call


@contextlib.asynccontextmanager
async def calling(address: str, token: str) -> AsyncIterator[PlaceOrder]:
    """Connect to the servers, and yield a function that makes one call."""
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.enable_http_proxy", 0)]
    items = [orders_pb2.Item(**item) for item in FIELDS["items"]]
    metadata = (("authorization", f"Bearer {token}"),)
    async with grpc.aio.insecure_channel(address, options, interceptors=[ClientMetrics()]) as channel:
        method = channel.unary_unary(PATH, Order.SerializeToString, Order.FromString)

        def call() -> Any:
            return method(Order(items=items, note=NOTE), timeout=TIMEOUT_S, metadata=metadata)

        check_order(await call(), Order, ORDER_NUMBER)
        yield call


SUBJECT = ProductionSubject(serving, calling)
