"""Subjects that serve the same JSON calls over HTTP: rpcfw and FastAPI.

Both use the same pydantic models and receive the same requests. The load generator is minimal, because a full HTTP
client is too slow to keep rpcfw busy, and a server that sleeps between requests also pays for waking up.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from typing import Any

import fastapi
import httptools
import pydantic

import rpcfw
from benchmarks import drive
from benchmarks.peers.contents import KEPT, ORDER_NUMBER, check_order, order_fields
from benchmarks.peers.links import HOST, AsyncioPeer, Link
from benchmarks.peers.on_fastapi import FastApi, Order
from benchmarks.subject import Sample, Task, Workload

ORDERS = [Order(**order_fields(number)) for number in range(KEPT)]

HEADERS = f"Host: {HOST}\r\nAccept: */*\r\nAccept-Encoding: gzip, deflate\r\nUser-Agent: benchmark\r\n"
_BODY = f'{{"number":{ORDER_NUMBER}}}'
GET = f"GET /orders/{ORDER_NUMBER} HTTP/1.1\r\n{HEADERS}\r\n".encode()
POST = (
    f"POST /find HTTP/1.1\r\n{HEADERS}Content-Type: application/json\r\nContent-Length: {len(_BODY)}\r\n\r\n{_BODY}"
).encode()


class Query(pydantic.BaseModel):
    """The body of the POST request."""

    number: int


@rpcfw.service
class Orders:
    """The routes in rpcfw."""

    @rpcfw.http.get("/orders/{number}")
    async def get_order(self, number: int) -> Order:
        return ORDERS[number]

    @rpcfw.http.post("/find")
    async def find_order(self, query: Query) -> Order:
        return ORDERS[query.number]


class Connection(asyncio.Protocol):
    """A keep-alive connection that sends a prepared request and returns the body of the response."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._body = b""
        self._response: asyncio.Future[bytes] = asyncio.Future()

    def send(self, request: bytes) -> asyncio.Future[bytes]:
        self._body, self._response = b"", asyncio.Future()
        self.transport.write(request)
        return self._response

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._response.done():
            self._response.set_exception(ConnectionError("the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, data: bytes) -> None:
        self._body += data

    def on_message_complete(self) -> None:
        if (status := self._parser.get_status_code()) == 200:
            self._response.set_result(self._body)
        else:
            self._response.set_exception(RuntimeError(f"the server responded with {status}: {self._body!r}"))


class JsonSubject(AsyncioPeer):
    """A server that is called with one request, over a connection for each call in flight."""

    workloads = frozenset({Workload.GET_ORDER})

    def __init__(self, request: bytes) -> None:
        self._request = request

    async def connect(self, port: int) -> Link:
        raise NotImplementedError("this subject has its own load generator")

    async def _work(self, port: int, task: Task) -> Sample:
        loop, calls = asyncio.get_running_loop(), []
        with contextlib.ExitStack() as stack:
            for _ in range(task.in_flight):
                transport, connection = await loop.create_connection(Connection, HOST, port)
                stack.callback(transport.close)
                calls.append(call := functools.partial(connection.send, self._request))
                check_order(Order.model_validate_json(await call()), Order, ORDER_NUMBER)
            return await drive.keep_each_in_flight(calls, task.seconds)


class RpcfwJson(JsonSubject):
    """rpcfw with its default settings, serving HTTP on the port of the native protocol."""

    name = "rpcfw"
    packages = ("rpcfw", "pydantic", "uvloop", "httptools")

    async def start(self) -> tuple[int, int]:
        self._server = rpcfw.serve(Orders(), listen=f"tcp://{HOST}:0", protocols=[rpcfw.http.Http()])
        await self._server.start()
        return self._server.endpoint.port, os.getpid()


class FastApiJson(JsonSubject, FastApi):
    """FastAPI on uvicorn, with async endpoints and no access log."""

    def application(self) -> fastapi.FastAPI:
        app = fastapi.FastAPI(openapi_url=None)

        @app.get("/orders/{number}")
        async def get_order(number: int) -> Order:
            return ORDERS[number]

        @app.post("/find")
        async def find_order(query: Query) -> Order:
            return ORDERS[query.number]

        return app


SUBJECTS = {
    "rpcfw_get": RpcfwJson(GET),
    "rpcfw_post": RpcfwJson(POST),
    "fastapi_get": FastApiJson(GET),
    "fastapi_post": FastApiJson(POST),
}
