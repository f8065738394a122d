"""The production call in FastAPI, with pure ASGI middleware, uvicorn, and an aiohttp client."""

import asyncio
import contextlib
import itertools
import socket
import time
from collections.abc import AsyncIterator
from typing import Annotated, Any

import aiohttp
import fastapi
import uvicorn

from benchmarks.peers.contents import ORDER_NUMBER, check_order
from benchmarks.peers.http_link import IDLE_S
from benchmarks.production.peer_parts import USAGE, authenticate, durations
from benchmarks.production.subject import PlaceOrder, ProductionSubject
from benchmarks.production.workload import ITEMS, NOTE, SERVERS, TIMEOUT_S, Cart, Order

PATH = "/orders"


def record_metrics(app: Any) -> Any:
    async def handle(scope: Any, receive: Any, send: Any) -> None:
        began, status = time.perf_counter(), 500

        async def send_and_note(message: Any) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            await app(scope, receive, send_and_note)
        finally:
            durations(scope["path"], status).observe(time.perf_counter() - began)

    return handle


def log_in(app: Any) -> Any:
    async def handle(scope: Any, receive: Any, send: Any) -> None:
        scope["user"] = user = authenticate(dict(scope["headers"]).get(b"authorization", b"").decode())
        await (fastapi.Response(status_code=401) if user is None else app)(scope, receive, send)

    return handle


def count_usage(app: Any) -> Any:
    async def handle(scope: Any, receive: Any, send: Any) -> None:
        try:
            await app(scope, receive, send)
        finally:
            USAGE[scope["user"]] += 1

    return handle


async def get_user(request: fastapi.Request) -> str:
    return request.user


async def place_order(cart: Cart, user: Annotated[str, fastapi.Depends(get_user)]) -> Order:
    await asyncio.sleep(0)
    return Order(id=ORDER_NUMBER, user=user, items=cart.items, note=cart.note)


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """Run the servers, and yield their URLs, separated by commas."""
    app = fastapi.FastAPI(openapi_url=None)
    app.post(PATH)(place_order)
    config = uvicorn.Config(
        record_metrics(log_in(count_usage(app))),
        http="httptools",
        ws="none",
        lifespan="off",
        log_level="error",
        access_log=False,
        timeout_keep_alive=IDLE_S,
    )
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(SERVERS)]
    async with asyncio.TaskGroup() as tasks:
        for listener in listeners:
            tasks.create_task(uvicorn.Server(config).serve([listener]))
        yield ",".join(f"http://127.0.0.1:{listener.getsockname()[1]}{PATH}" for listener in listeners)


@contextlib.asynccontextmanager
async def calling(address: str, token: str) -> AsyncIterator[PlaceOrder]:
    """Connect to the servers, and yield a function that makes one call."""
    urls = itertools.cycle(address.split(","))
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_S),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"authorization": f"Bearer {token}", "content-type": "application/json"},
        timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
        raise_for_status=True,
    ) as session:

        async def call() -> Order:
            began = time.perf_counter()
            async with session.post(
                next(urls), data=Cart(items=ITEMS, note=NOTE).model_dump_json().encode()
            ) as reply:
                order = Order.model_validate_json(await reply.read())
            durations(PATH, reply.status).observe(time.perf_counter() - began)
            return order

        check_order(await call(), Order, ORDER_NUMBER)
        yield call


SUBJECT = ProductionSubject(serving, calling)
