"""rpcfw with its defaults."""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator

import numpy as np

import rpcfw
from benchmarks.orders import OrderBook, Orders
from benchmarks.ours.blocking import Blocking
from benchmarks.subject import Subject
from benchmarks.sync_calls import SyncHandler
from benchmarks.ways.subject import (
    AsyncWays,
    BlockingWays,
    Row,
    count_items,
    make_array,
    make_bytes,
    make_certificates,
    make_items,
    make_rows,
)

_LISTEN = "tcp://127.0.0.1:0"


class Missing(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    """The declared error."""

    number: int


@rpcfw.service("bench.Values")
class Values:
    """Errors and large values."""

    @rpcfw.method(raises=[Missing])
    async def fail(self, number: int) -> int:
        raise Missing(number)

    async def echo(self, body: bytes) -> bytes:
        return body

    async def echo_array(self, array: np.ndarray) -> np.ndarray:
        return array

    async def rows(self, count: int) -> list[Row]:
        return make_rows(count)


@rpcfw.service("bench.Streams")
class Streams:
    """Streams without asyncio."""

    @rpcfw.in_thread
    def download(self, count: int, size: int) -> Iterator[bytes]:
        yield from make_items(count, size)

    def upload(self, items: Iterator[bytes]) -> int:
        return count_items(items)

    @rpcfw.in_thread
    def relay(self, items: Iterator[bytes]) -> Iterator[bytes]:
        yield from items


@contextlib.asynccontextmanager
async def _serving() -> AsyncIterator[str]:
    authority, certificate = make_certificates()
    listen = [_LISTEN, f"tls://127.0.0.1:0?cert={certificate}"]
    async with rpcfw.serve(Values(), OrderBook(), listen=listen) as server:
        plain, secure = server.endpoints
        yield f"{plain} {secure.address}?ca={authority}"


def _serve_blocking(ready: Callable[[str], None]) -> None:
    with rpcfw.blocking.serve(SyncHandler(), Streams(), listen=_LISTEN) as server:
        ready(str(server.endpoint))
        server.wait_closed()


class AsyncClient:
    """The calls of `Values`, and calls on new connections."""

    def __init__(self, address: str) -> None:
        self._url, self._tls_url = address.split()
        client = rpcfw.connect(self._url)
        self._stub = client.stub(Values)
        self.aclose = client.close

    async def fail(self, number: int) -> int | None:
        try:
            await self._stub.fail(number)
        except Missing as error:
            return error.number
        return None

    async def echo(self, size: int) -> int:
        return len(await self._stub.echo(make_bytes(size)))

    async def echo_array(self, size: int) -> int:
        array = await self._stub.echo_array(make_array(size))
        return array.nbytes

    async def rows(self, count: int) -> int:
        return len(await self._stub.rows(count))

    async def connect(self, number: int) -> int:
        return await _call_once(self._url, number)

    async def connect_tls(self, number: int) -> int:
        return await _call_once(self._tls_url, number)


async def _call_once(url: str, number: int) -> int:
    async with rpcfw.connect(url) as client:
        order = await client.stub(Orders).get_order(number)
        return order.id


class StreamClient:
    """The calls of `Streams`."""

    def __init__(self, address: str) -> None:
        client = rpcfw.blocking.connect(address)
        self._stub = client.stub(Streams)
        self.close = client.close

    def download(self, count: int, size: int) -> int:
        return count_items(self._stub.download(count, size))

    def upload(self, count: int, size: int) -> int:
        return self._stub.upload(make_items(count, size))

    def relay(self, count: int, size: int) -> int:
        return count_items(self._stub.relay(make_items(count, size)))


class DefHandler(Blocking):
    """The blocking client, and a `def` method in an async server."""

    orders = SyncHandler


class BlockingServer(Blocking):
    """The blocking client, and a `def` method in `blocking.serve`."""

    def serve(self, ready: Callable[[str], None]) -> None:
        _serve_blocking(ready)


SUBJECTS: dict[str, Subject] = {
    "async": AsyncWays(_serving, AsyncClient),
    "streams": BlockingWays(_serve_blocking, StreamClient),
    "def": DefHandler(),
    "threads": BlockingServer(),
}
