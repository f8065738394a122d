"""The HTTP and gRPC clients. rpcfw and its peer receive the same requests from the same client."""

import contextlib
import functools
import json
import uuid
from collections.abc import AsyncIterator

import aiohttp
import grpc

from benchmarks.everyday import messages, orders, tokens
from benchmarks.everyday.cases import Case, Feature, Work
from benchmarks.everyday.messages import orders_pb2, orders_pb2_grpc
from benchmarks.everyday.subject import Caller


@contextlib.asynccontextmanager
async def over_http(address: str, case: Case) -> AsyncIterator[Caller]:
    """Yield the call of a case, as JSON over HTTP/1.1."""
    # rpcfw compresses a response if the client accepts that, and FastAPI does not. Both must do the same work.
    headers = {"accept-encoding": "identity"}
    if token := tokens.token_for(case):
        headers["authorization"] = f"Bearer {token}"
    async with aiohttp.ClientSession(f"http://{address}", headers=headers, raise_for_status=True) as session:

        async def submit(body: bytes) -> bytes:
            content_type = {"content-type": "application/json"}
            async with session.post("/orders", data=body, headers=content_type) as reply:
                return await reply.read()

        async def list_orders() -> bytes:
            async with session.get(f"/{case.work}?limit={case.size}") as reply:
                return await reply.read()

        async def post_lines() -> bytes:
            key = {"idempotency-key": str(uuid.uuid4())} if case.feature is Feature.IDEMPOTENCY else {}
            async with session.post("/lines", json={}, headers=key) as reply:
                return await reply.read()

        if case.work is Work.REQUEST:
            body = orders.ORDER_LIST.dump_json(orders.large_request())
            yield Caller(functools.partial(submit, body), int)
        elif case.work is Work.LINES:
            yield Caller(post_lines, json.loads)
        elif case.work is Work.STREAM:
            yield Caller(list_orders, _lines_to_models)
        elif case.work in (Work.ENVELOPE, Work.PAGE):
            yield Caller(list_orders, _items_to_models)
        else:
            yield Caller(list_orders, functools.partial(orders.ORDER_LIST.validate_json, extra="forbid"))


@contextlib.asynccontextmanager
async def over_grpc(address: str, case: Case) -> AsyncIterator[Caller]:
    """Yield the call of a case, with grpcio's generated stub."""
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        stub = orders_pb2_grpc.OrdersStub(channel)
        if case.work is Work.REQUEST:
            request = messages.from_objects(orders.large_request())
            yield Caller(functools.partial(stub.Submit, request), lambda reply: reply.value)
        else:
            method = getattr(stub, f"List{case.work.capitalize()}")
            request = orders_pb2.ListRequest(limit=case.size)
            yield Caller(functools.partial(method, request), _to_models)


def _lines_to_models(body: bytes) -> list[orders.Order]:
    results = [json.loads(line)["result"] for line in body.splitlines()]
    return orders.ORDER_LIST.validate_python(results, extra="forbid")


def _items_to_models(body: bytes) -> list[orders.Order]:
    return orders.ORDER_LIST.validate_python(json.loads(body)["items"], extra="forbid")


def _to_models(reply: orders_pb2.OrderList) -> list[orders.Order]:
    return [messages.to_model(order) for order in reply.orders]
