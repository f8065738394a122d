"""The process that holds a fleet: its servers, their registrations and, by default, the built-in registry.

It prints the registry's URL, and then runs one command for each line of its input: `change` or `replace`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import sys

import uvloop

import rpcfw
from rpcfw import naming
from rpcfw.registry import Registration, Registry, open_registry

SERVICE = "fleet.Stock"
_LISTENERS_PER_SERVER = 100
_numbers = itertools.count()


@rpcfw.service(SERVICE)
class Stock:
    """A service that reports its generation."""

    def __init__(self, generation: int) -> None:
        self._generation = generation

    async def generation(self) -> int:
        """Return 0 before the rolling replacement, and 1 after it."""
        return self._generation


async def start_group(
    registry: Registry, scheme: str, size: int, generation: int
) -> contextlib.AsyncExitStack:
    """Start and register a server with `size` listeners, each on its own loopback address."""
    stack = contextlib.AsyncExitStack()
    hosts = [f"127.1.{number // 250}.{number % 250 + 1}" for number in itertools.islice(_numbers, size)]
    server = rpcfw.serve(Stock(generation), listen=[f"{scheme}://{host}:0" for host in hosts])
    await stack.enter_async_context(server)
    for listener in server.endpoints:
        endpoint = rpcfw.Endpoint.parse(f"{listener.address}?zone=eu-1&tag=stable")
        await stack.enter_async_context(
            registry.register(Registration(SERVICE, endpoint, instance=server.instance))
        )
    return stack


async def main(count: int, scheme: str, url: str) -> None:
    """Run `count` instances until the input ends."""
    if not url:
        bounds = naming.RegistryLimits(max_per_service=20_000, per_client=1)
        server = await naming.serve("tcp://127.0.0.1:0", lease_s=60, bounds=bounds).start()
        url = f"rpcfw://127.0.0.1:{server.endpoint.port}"
    registry = open_registry(url)
    groups = [
        await start_group(registry, scheme, _LISTENERS_PER_SERVER, 0)
        for _ in range(count // _LISTENERS_PER_SERVER)
    ]
    print(url, flush=True)
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if command == "change":
            groups.append(await start_group(registry, scheme, 1, 0))
        else:
            for index, old in enumerate(groups):
                groups[index] = await start_group(registry, scheme, _LISTENERS_PER_SERVER, 1)
                await old.aclose()
        print("done", flush=True)
    await registry.close()
    os._exit(0)  # closing thousands of listeners would only delay the benchmark


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]), sys.argv[2], sys.argv[3]))
