"""The service that the HTTP tests call. Run this module to serve it in a process with little memory."""

import asyncio
import contextvars
import sys
from collections.abc import AsyncIterator
from typing import Any

import rpcfw
from rpcfw.http import Http
from tests.platforms import resource

VARIABLE = contextvars.ContextVar("variable", default="unset")


@rpcfw.service("T")
class Service:
    def __init__(self):
        self.started, self.cancelled, self.release = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.count = 0

    @rpcfw.http.get("/echo/{text}")
    async def echo(self, text: str = "") -> str:
        return text

    async def anything(self, value: Any) -> None: ...

    async def peer(self) -> str:
        return rpcfw.current_call().peer

    async def add(self) -> int:
        self.count += 1
        return self.count

    async def large(self, size: int) -> str:
        return "x" * size

    async def metadata(self, reply: dict[str, str]) -> dict[str, str]:
        rpcfw.set_reply_metadata(reply)
        return {name: repr(value) for name, value in rpcfw.current_call().metadata.items()}

    async def wait(self) -> str:
        self.started.set()
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        return "released"

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        await self.wait()
        self.count += 1

    @rpcfw.http.get("/numbers")
    async def numbers(self, count: int, then: str = "end", pause_s: float = 0) -> AsyncIterator[int]:
        for number in range(count):
            await asyncio.sleep(pause_s)
            yield number
        rpcfw.set_reply_metadata({"count": str(count)})
        if then == "wait":
            await self.wait()
        elif then == "fail":
            raise KeyError("password")

    @rpcfw.method(timeout_s=25)
    async def ticks(self) -> AsyncIterator[int]:
        async for number in self.numbers(1000, pause_s=10):
            yield number

    async def stubborn(self) -> AsyncIterator[int]:
        while True:
            try:
                await asyncio.sleep(1)
            except asyncio.CancelledError:
                self.count += 1
            yield 0

    @rpcfw.http.get("/download")
    async def download(self, chunks: int, fails: bool = False) -> AsyncIterator[bytes]:
        for _ in range(chunks):
            self.count += 1
            yield bytes(10_000)
        if fails:
            raise KeyError("password")

    async def upload(self, data: AsyncIterator[bytes], waits: bool = False) -> int:
        if waits:
            await self.wait()
        return sum([len(part) async for part in data])

    async def join(self, words: AsyncIterator[str], separator: str = "") -> str:
        return separator.join([word async for word in words])

    async def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield 2 * number

    async def swap(self, data: AsyncIterator[bytes]) -> str:
        before = VARIABLE.get()
        VARIABLE.set("set")
        await asyncio.sleep(0.02)  # lets the body fill the window
        await self.upload(data)
        return before

    async def peak_bytes(self) -> int:
        if sys.platform != "linux":
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return _status_bytes("VmHWM")


def _status_bytes(name):
    with open("/proc/self/status") as status:  # read line by line
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith(name))


async def main(spare_bytes, *others):
    resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    limits = rpcfw.Limits(handshake_timeout_s=2, stall_s=2, block_threshold_s=None, max_memory_bytes=64 << 20)
    async with rpcfw.serve(
        Service(), *others, limits=limits, protocols=[Http(trusted_proxies=["127.0.0.1"])]
    ) as server:
        if sys.platform == "linux":  # macOS does not enforce this limit
            resource.setrlimit(resource.RLIMIT_AS, (_status_bytes("VmSize") + spare_bytes,) * 2)
        print(server.endpoint, flush=True)
        await server.wait_closed()


if __name__ == "__main__":
    import uvloop

    uvloop.run(main(int(sys.argv[1])))
