"""Subjects that serve the same JSON calls over HTTP: rpcfw, FastAPI, Django-Bolt and BlackSheep.

All servers receive the same requests, and return an order that they keep in memory. The load generator is minimal,
because a full HTTP client is too slow to keep them busy, and a server that sleeps between requests also pays for waking
up.
"""

import asyncio
import contextlib
import dataclasses
import functools
import os
import socket
import subprocess
import sys

import fastapi
import pydantic

import rpcfw
from benchmarks import drive, orders
from benchmarks.http_client import Connection
from benchmarks.peers.contents import KEPT, ORDER_NUMBER, check_order, order_fields
from benchmarks.peers.links import HOST, AsyncioPeer, Link
from benchmarks.peers.on_fastapi import FastApi, Order
from benchmarks.processes import end_with_parent
from benchmarks.subject import Sample, Task, Workload

ORDERS = [Order(**order_fields(number)) for number in range(KEPT)]
DATACLASS_ORDERS = [
    orders.Order(**{**row, "items": [orders.Item(**item) for item in row["items"]]})
    for row in map(order_fields, range(KEPT))
]

HEADERS = f"Host: {HOST}\r\nAccept: */*\r\nAccept-Encoding: gzip, deflate\r\nUser-Agent: benchmark\r\n"
_BODY = f'{{"number":{ORDER_NUMBER}}}'
GET = f"GET /orders/{ORDER_NUMBER} HTTP/1.1\r\n{HEADERS}\r\n".encode()
POST = (
    f"POST /find HTTP/1.1\r\n{HEADERS}Content-Type: application/json\r\nContent-Length: {len(_BODY)}\r\n\r\n{_BODY}"
).encode()


def waiting(request: bytes) -> bytes:
    """Return a request for the route whose handler suspends once, as one that queries a database does."""
    return request.replace(b" /", b" /waiting/", 1)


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

    @rpcfw.http.get("/waiting/orders/{number}")
    async def get_order_waiting(self, number: int) -> Order:
        await asyncio.sleep(0)
        return ORDERS[number]

    @rpcfw.http.post("/waiting/find")
    async def find_order_waiting(self, query: Query) -> Order:
        await asyncio.sleep(0)
        return ORDERS[query.number]


@dataclasses.dataclass
class DataclassQuery:
    """The body of the POST request, as a dataclass."""

    number: int


@rpcfw.service
class DataclassOrders:
    """The routes in rpcfw, with dataclasses."""

    @rpcfw.http.get("/orders/{number}")
    async def get_order(self, number: int) -> orders.Order:
        return DATACLASS_ORDERS[number]

    @rpcfw.http.post("/find")
    async def find_order(self, query: DataclassQuery) -> orders.Order:
        return DATACLASS_ORDERS[query.number]

    @rpcfw.http.get("/waiting/orders/{number}")
    async def get_order_waiting(self, number: int) -> orders.Order:
        await asyncio.sleep(0)
        return DATACLASS_ORDERS[number]

    @rpcfw.http.post("/waiting/find")
    async def find_order_waiting(self, query: DataclassQuery) -> orders.Order:
        await asyncio.sleep(0)
        return DATACLASS_ORDERS[query.number]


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
    setting = "all defaults"

    def __init__(self, request: bytes, service: type) -> None:
        super().__init__(request)
        self._service = service

    async def start(self) -> tuple[int, int]:
        self._server = rpcfw.serve(self._service(), listen=f"tcp://{HOST}:0", protocols=[rpcfw.http.Http()])
        await self._server.start()
        return self._server.endpoint.port, os.getpid()


class FastApiJson(JsonSubject, FastApi):
    """FastAPI on uvicorn, with async endpoints and no access log."""

    setting = "uvicorn with uvloop and httptools, pydantic models, no access log"

    def application(self) -> fastapi.FastAPI:
        app = fastapi.FastAPI(openapi_url=None)

        @app.get("/orders/{number}")
        async def get_order(number: int) -> Order:
            return ORDERS[number]

        @app.post("/find")
        async def find_order(query: Query) -> Order:
            return ORDERS[query.number]

        @app.get("/waiting/orders/{number}")
        async def get_order_waiting(number: int) -> Order:
            await asyncio.sleep(0)
            return ORDERS[number]

        @app.post("/waiting/find")
        async def find_order_waiting(query: Query) -> Order:
            await asyncio.sleep(0)
            return ORDERS[query.number]

        return app


class JsonProgram(JsonSubject):
    """A server that runs as a program of its own. `arguments` follow ``python -m``, and get a ``--port``."""

    def __init__(self, request: bytes, arguments: str) -> None:
        super().__init__(request)
        self._arguments = arguments.split()

    async def start(self) -> tuple[int, int]:
        self.versions()  # raises an error that names a missing package
        with socket.create_server(
            (HOST, 0)
        ) as probe:  # these servers do not report a port that the system chose
            port = probe.getsockname()[1]
        server = self._server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", *self._arguments, "--host", HOST, "--port", str(port)),
            stdin=subprocess.DEVNULL,
            stdout=sys.stderr,
            preexec_fn=end_with_parent,
        )
        while server.returncode is None:
            await asyncio.sleep(0.05)
            with contextlib.suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
                return port, server.pid
        raise SystemExit(1)  # without a message, so that the server's error is the last line of the log


class DjangoBolt(JsonProgram):
    """Django-Bolt, which serves from Rust. It does not support pydantic models."""

    name = "Django-Bolt"
    packages = ("django-bolt", "django", "msgspec", "uvloop")
    setting = "runbolt with one process, msgspec Structs, no logging, compression, middleware or response validation"


class BlackSheep(JsonProgram):
    """BlackSheep on granian, which serves from Rust."""

    name = "BlackSheep"
    packages = ("blacksheep", "granian", "msgspec", "pydantic", "uvloop")
    setting = "granian with one worker and uvloop, JSON by msgspec or pydantic, no access log or WebSocket"


_BOLT = "benchmarks.peers.bolt_app --processes 1 --no-admin"
_GRANIAN = (
    "granian --interface asgi --workers 1 --loop uvloop --http 1 --no-ws benchmarks.peers.blacksheep_app"
)

_REQUESTS = {"get": GET, "post": POST, "get_waiting": waiting(GET), "post_waiting": waiting(POST)}

SUBJECTS = {
    f"{name}_{verb}": subject
    for verb, request in _REQUESTS.items()
    for name, subject in {
        "rpcfw": RpcfwJson(request, DataclassOrders),
        "rpcfw_pydantic": RpcfwJson(request, Orders),
        "fastapi": FastApiJson(request),
        "bolt": DjangoBolt(request, _BOLT),
        "blacksheep": BlackSheep(request, f"{_GRANIAN}:with_structs --factory"),
        "blacksheep_pydantic": BlackSheep(request, f"{_GRANIAN}:with_pydantic --factory"),
    }.items()
}
