"""A caller may overwrite its arguments as soon as the call has ended, and callers never share an error."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

import rpcfw
import rpcfw.blocking
from rpcfw import Call, Code, RpcError
from rpcfw._client.thread_streams import Feed, Pipe
from rpcfw._core.runtime.thread_calls import ThreadCall
from rpcfw._protocols.native.wire.frames import RESET
from rpcfw.auth import BearerToken
from rpcfw.grpc import Grpc
from rpcfw.middleware import Broadcast, Failback, Forking, Hedge, IdempotencyCache
from rpcfw.transport import TcpTransport
from tests.support.harness import Harness, connection_of, limits, until
from tests.support.virtual_time import virtual_time

Array = NDArray[np.uint8]
NOISE = np.random.default_rng(0).integers(1, 256, 1_500_000, np.uint8)
"""Incompressible data without zeros. Callers overwrite their arrays with zeros."""
SIZES = (100_000, 263_000, 400_000, 1_500_000)


@rpcfw.service
class Store:
    def __init__(self) -> None:
        self.intact: list[bool] = []

    @rpcfw.idempotent
    async def put(self, array: Array) -> None:
        self.intact.append(np.array_equal(array, NOISE[: array.size]))

    @rpcfw.method(oneway=True)
    async def post(self, array: Array) -> None:
        await self.put(array)

    async def upload(self, array: Array, more: AsyncIterator[Array]) -> None:
        await self.put(array)
        async for item in more:
            await self.put(item)

    async def download(self, array: Array) -> AsyncIterator[int]:
        await self.put(array)
        yield 0


@rpcfw.service
class Stores:
    def __init__(self, store: Store) -> None:
        self._store = store

    async def open(self) -> rpcfw.Ref[Store]:
        return self._store

    @rpcfw.method(oneway=True)
    async def post(self, array: Array, other: rpcfw.Ref[Store]) -> None:
        await self._store.put(array)


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def stall(server: rpcfw.Server, client: rpcfw.Client) -> Any:
    """Stop a server from reading, and shrink the client's send buffers. Return the server's session."""
    for channel in client.channels:
        for connection in channel.connections:
            if (sock := connection.session.link.get_extra_info("socket")) is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
    (accepted,) = server._connections
    accepted.session.link.pause_reading()
    return accepted.session


async def sender(kind: str, client: rpcfw.Client) -> Callable[[Array], Awaitable[Any]]:
    store, stores = client.stub(Store), client.stub(Stores)

    async def items(array: Array) -> AsyncIterator[Array]:
        yield array

    async def download(array: Array) -> None:
        async with contextlib.aclosing(store.download(array)) as stream:
            await anext(stream)

    if kind == "tunnel":
        return (await stores.open()).put
    return {
        "timeout": rpcfw.with_options(store, timeout_s=0.01).put,
        "one-way": store.post,
        "one-way with a reference": lambda array: stores.post(array, Store()),
        "upload": lambda array: store.upload(array, items(array)),
        "download": download,
    }.get(kind, store.put)


async def check_ending(harness: Harness, ending: str, size: int, *, compression: bool = False) -> None:
    store, array = Store(), NOISE[:size].copy()
    settings = rpcfw.ConnectionLimits(max_streams=1 if ending == "queued" else 100)
    slow = await harness.serve(
        store, Stores(store), limits=limits(connection=settings, compression=compression)
    )
    middleware = {"forking": [Forking()], "hedge": [Hedge(0.001)], "broadcast": [Broadcast()]}.get(ending)
    servers = [slow, await harness.serve(store)] if middleware else [slow]
    options = rpcfw.ConnectionOptions(compression=compression)
    client = harness.connect(*servers, middleware=middleware, options=options)
    await client.ready(Store, nodes=len(servers))
    send = await sender(ending, client)
    if ending == "tunnel":
        await send(NOISE[:1])
    session = stall(slow, client)
    calls = [asyncio.ensure_future(send(array)) for _ in range(4 if size < 200_000 else 2)]
    await turns(20)
    if ending == "early error":
        for stream in connection_of(client)._pending:
            session.writer.send(RESET, 0, 0, stream, int(Code.ABORTED))
    elif ending == "closed":
        connection_of(client).session.close("closed by the test")
    if ending not in ("timeout", "forking", "hedge", "early error"):
        for call in calls:
            call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)
    array[:] = 0
    session.link.resume_reading()
    if ending == "closed":
        await session.wait_closed()
    await rpcfw.with_options(client.stub(Store), route=rpcfw.CallRoute(every=True)).put(NOISE[:size])
    await until(lambda: not session.receiving)
    assert set(store.intact) == {True}, size


ENDINGS = ("timeout", "cancelled", "early error", "closed", "queued", "forking", "hedge", "broadcast", "tunnel",
           "one-way", "one-way with a reference", "upload", "download")  # fmt: skip


@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_stalled_server_never_sees_later_content(tcp_harness: Harness, ending: str) -> None:
    for size in SIZES[:2]:
        await check_ending(tcp_harness, ending, size)


@pytest.mark.long
@pytest.mark.parametrize("compression", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
async def test_no_transport_delivers_later_content(harness: Harness, ending: str, compression: bool) -> None:
    for size in SIZES:
        await check_ending(harness, ending, size, compression=compression)


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_an_array_is_not_read_after_a_cancellation_at_any_moment(
    tcp_harness: Harness, scheme: str
) -> None:
    store = Store()
    server = await tcp_harness.serve(store, protocols=[Grpc()])
    async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client:
        stub = client.stub(Store)
        for size in SIZES[:3]:
            for count in range(5):
                array = NOISE[:size].copy()
                call = asyncio.ensure_future(stub.put(array))
                await turns(count)
                call.cancel()  # like `Forking`, which does not wait for the attempts that it cancels
                array[:] = 0
                await stub.put(NOISE[:size])
    assert set(store.intact) == {True}


async def test_small_calls_do_not_starve_large_arrays(harness: Harness) -> None:
    store = Store()
    stub = harness.connect(await harness.serve(store)).stub(Store)
    large = asyncio.gather(*(stub.put(NOISE[:size]) for size in SIZES))
    while not large.done():
        await stub.post(NOISE[:1])
        await turns(1)
    await large
    assert set(store.intact) == {True}


async def test_failback_delivers_an_array_as_it_was(tcp_harness: Harness) -> None:
    store, array = Store(), NOISE[:100_000].copy()
    failures = [RpcError(Code.UNAVAILABLE, "starting", executed=False)]

    def fail_once(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def handle(call: Call) -> Any:
            if failures:
                raise failures.pop()
            return await handler(call)

        return handle

    async with Failback(every_s=0.001) as failback:
        await (
            tcp_harness.connect(await tcp_harness.serve(store), middleware=[failback, fail_once])
            .stub(Store)
            .put(array)
        )
        array[:] = 0
        await until(lambda: failback.delivered)
    assert store.intact == [True]


@pytest.mark.parametrize(
    ("owner", "wait", "make_call"),
    [
        (ThreadCall, "result", lambda store: store.put(NOISE)),
        (Feed, "serve", lambda store: store.upload(NOISE, [])),
        (Pipe, "drain", lambda store: next(store.download(NOISE))),
    ],
)
def test_an_interrupted_blocking_call_is_cancelled_before_the_caller_continues(
    owner: type, wait: str, make_call: Callable[[Any], object]
) -> None:
    started, replies = threading.Event(), []

    async def hang(call: Call) -> None:
        replies.append(asyncio.get_running_loop().create_future())
        started.set()
        threading.Event().wait(0.02)  # the loop is busy when the interrupt arrives
        await replies[0]

    def interrupt(*_: object) -> None:
        patch.undo()
        started.wait()
        raise KeyboardInterrupt

    with rpcfw.blocking.connect("mem://unused", middleware=[lambda _: hang]) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, wait, interrupt)
            with pytest.raises(KeyboardInterrupt):
                make_call(client.stub(Store))
        assert replies[0].cancelled()


async def assert_separate_errors(client: rpcfw.Client, fail: Callable[[], None] = lambda: None) -> None:
    calls = asyncio.gather(*(client.stub(Store).put(NOISE[:1]) for _ in range(2)), return_exceptions=True)
    await turns(5)
    fail()
    first, second = await calls
    assert first.code is second.code is Code.UNAVAILABLE
    first.details["user"] = "ada"
    assert "user" not in second.details


async def test_the_callers_of_a_lost_connection_get_separate_errors(tcp_harness: Harness) -> None:
    server = await tcp_harness.serve(Store(), middleware=[IdempotencyCache()])
    client = tcp_harness.connect(server, retry=None)
    await client.ready(Store)
    await assert_separate_errors(client, stall(server, client).link.abort)


async def test_the_callers_of_one_connection_attempt_get_separate_errors() -> None:
    class Failing(TcpTransport):
        async def connect(self, *_: Any) -> Any:
            raise RpcError(Code.UNAVAILABLE, "no route", {"proxy": "a"})

    async with rpcfw.connect("mem://unused", transports={"mem": Failing()}, retry=None) as client:
        await assert_separate_errors(client)


@virtual_time
async def test_the_callers_of_one_token_fetch_get_separate_errors() -> None:
    async def fetch() -> str:
        raise RpcError(Code.UNAVAILABLE, "no token", {"issuer": "a"})

    async with rpcfw.connect("mem://unused", middleware=[BearerToken(fetch)], retry=None) as client:
        await assert_separate_errors(client)
