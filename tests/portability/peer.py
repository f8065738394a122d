"""A service, and a client that calls it on every protocol: ``python -m tests.portability.peer HOST:PORT PLATFORM``.

`make test-windows` runs the server on Windows and the client on Linux, and the reverse.
"""

import asyncio
import json
import sys
import urllib.request
from collections.abc import AsyncIterator

import rpcfw
import rpcfw.blocking

TEXT = "Grüße, 世界\r\n\x1a\n"
"""Text that a code page or a descriptor in text mode would change."""


@rpcfw.service
class Peer:
    async def platform(self) -> str:
        return sys.platform

    async def echo(self, text: str) -> str:
        return text

    async def count(self, to: int) -> AsyncIterator[int]:
        for number in range(to):
            yield number


async def call_async(url, platform):
    async with rpcfw.connect(url) as client:
        peer = client.stub(Peer)
        assert await peer.platform() == platform
        assert await peer.echo(TEXT * 50_000) == TEXT * 50_000
        assert [number async for number in peer.count(1000)] == list(range(1000))


def post(address, method, **arguments):
    request = urllib.request.Request(
        f"http://{address}/Peer/{method}",
        json.dumps(arguments).encode(),
        {"content-type": "application/json"},
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return json.load(response)


def call_all(address, platform):
    """Call the server at an address with each protocol, and check that it runs on the given platform."""
    for scheme in ("tcp", "grpc"):
        asyncio.run(call_async(f"{scheme}://{address}", platform))
        with rpcfw.blocking.connect(f"{scheme}://{address}") as client:
            assert client.stub(Peer).echo(TEXT) == TEXT
    assert post(address, "platform") == platform
    assert post(address, "echo", text=TEXT) == TEXT


if __name__ == "__main__":
    call_all(*sys.argv[1:])
    print(f"a client on {sys.platform} called a server on {sys.argv[2]}: native, HTTP and gRPC")
