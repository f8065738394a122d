"""The client of a load: rpcfw for the native protocol and gRPC, and aiohttp for HTTP."""

import asyncio
import base64
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp

import rpcfw
from benchmarks.regressions.loads.server import SERVICE, new_service
from benchmarks.regressions.loads.slow_link import slow_link
from benchmarks.regressions.loads.traffic import MESSAGES, Traffic

_CANCEL_UNARY_AFTER_S = 0.002
_POLL_S = 0.02
_QUIET_S = 1.0
"""If no one-way call completes for this long, the remaining ones have failed."""


class HttpStub:
    """A stub for HTTP/1.1, with a connection for each running call."""

    def __init__(self, traffic: Traffic, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/{SERVICE}/"
        self._messages = traffic.messages
        self._encoded = [b'"%s"' % base64.b64encode(message) for message in traffic.messages]
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), raise_for_status=True)

    async def request(self, data: bytes) -> int:
        body = b'{"data":%s}' % self._encoded[data[0]]
        return int(await _join(self._post("request", body)))

    async def reply(self, first: int) -> bytes:
        text = await _join(self._post("reply", b'{"first":%d}' % first))
        if text == self._encoded[first]:
            return self._messages[first]
        return base64.b64decode(text)

    def download(self, first: int) -> AsyncIterator[bytes]:
        return self._post("download", b'{"first":%d}' % first)

    async def upload(self, parts: AsyncIterator[bytes]) -> int:
        return int(await _join(self._post("upload", parts, "application/octet-stream")))

    async def _post(
        self, method: str, body: bytes | AsyncIterator[bytes], content_type: str = "application/json"
    ) -> AsyncIterator[bytes]:
        headers = {"Content-Type": content_type, "Accept-Encoding": "identity"}
        async with self._session.post(self._url + method, data=body, headers=headers) as response:
            async for part in response.content.iter_any():
                yield part


async def _join(parts: AsyncIterator[bytes]) -> bytes:
    return b"".join([part async for part in parts])


async def run_client(traffic: Traffic) -> None:
    """Make the calls of a load, between two checkpoints."""
    load = traffic.load
    scheme = "grpc" if load.protocol == "grpc" else "tcp"
    numbers = iter(range(traffic.calls))

    async def keep_calling(stub: Any) -> None:
        for number in numbers:
            await _call(stub, traffic, number)

    link = slow_link if load.has_slow_link else contextlib.nullcontext
    async with link(traffic.port.value) as port, rpcfw.connect(f"{scheme}://127.0.0.1:{port}") as client:
        stub = client.stub(new_service(traffic))
        await stub.ping()
        if load.protocol == "http":
            stub = HttpStub(traffic, port)
        traffic.checkpoint()
        await asyncio.gather(*(keep_calling(stub) for _ in range(load.concurrency)))
        if load.kind == "oneway":
            await _wait_for_one_way_calls(traffic)
        traffic.checkpoint()


async def _call(stub: Any, traffic: Traffic, number: int) -> None:
    """Make one call, and count it if it completes or is cancelled as planned."""
    load = traffic.load
    is_answered = load.kind != "oneway"  # the server checks and counts one-way calls
    cancellation = asyncio.timeout(None)

    def halfway() -> None:
        if load.consumer == "cancelling" and number % 2 == 1:  # the other calls must survive this
            delay_s = 0 if load.is_stream else _CANCEL_UNARY_AFTER_S
            cancellation.reschedule(asyncio.get_running_loop().time() + delay_s)

    try:
        async with cancellation:
            size = await _transfer(stub, traffic, number % MESSAGES, halfway)
            if is_answered and size != traffic.items * load.message_bytes:
                traffic.corrupt.value += 1
    except Exception as error:
        if not cancellation.expired():
            traffic.record_error(error)
            return
    if is_answered:
        traffic.completed.value += 1


async def _transfer(stub: Any, traffic: Traffic, first: int, halfway: Callable[[], None]) -> object:
    """Call the load's method, and return the number of bytes that arrived, or None for a one-way call."""
    match traffic.load.kind:
        case "upload":
            return await stub.upload(traffic.produce(first, halfway))
        case "download":
            async with contextlib.aclosing(stub.download(first)) as parts:
                return await traffic.consume(parts, halfway)
        case "both":
            async with contextlib.aclosing(stub.both(traffic.produce(first))) as parts:
                return await traffic.consume(parts, halfway)
        case "reply":
            halfway()
            data = await stub.reply(first)
            return await traffic.receive(data, first * traffic.load.message_bytes)
        case "request":
            halfway()
            return await stub.request(traffic.messages[first])
        case _:
            return await stub.oneway(traffic.messages[first])


async def _wait_for_one_way_calls(traffic: Traffic) -> None:
    completed = 0
    quiet_s = 0.0
    while traffic.completed.value < traffic.calls and quiet_s < _QUIET_S:
        if traffic.completed.value == completed:
            quiet_s += _POLL_S
        else:
            quiet_s = 0.0
        completed = traffic.completed.value
        await asyncio.sleep(_POLL_S)
