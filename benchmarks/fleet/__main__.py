"""Measure a client of a service with thousands of instances. Requires Linux and 15,000 file descriptors.

    python -m benchmarks.fleet [--only changes new-client first-call dead replacement] [--registry URL]

Each instance is a real listener on a loopback address, in another process.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import resource
import statistics
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator

import uvloop

import rpcfw
from benchmarks.fleet.instances import SERVICE, Stock
from benchmarks.tables import Table
from rpcfw.registry import open_registry

SIZES = (100, 1_000, 10_000)
_CHANGES = 11
_NEW_CLIENTS = 201
_PARTS = ("changes", "new-client", "first-call", "dead", "replacement")


@dataclasses.dataclass(frozen=True)
class Fleet:
    """A running `instances` process."""

    url: str
    commands: asyncio.StreamWriter
    replies: asyncio.StreamReader

    async def run(self, command: str) -> None:
        """Run a command in the process, and wait until it is done."""
        self.commands.write(f"{command}\n".encode())
        await self.replies.readuntil()


@contextlib.asynccontextmanager
async def fleet_of(count: int, registry_url: str, scheme: str = "tcp") -> AsyncIterator[Fleet]:
    """Run a fleet for the duration of the block."""
    print(f"starting {count:,} instances", file=sys.stderr)
    arguments = "-m", "benchmarks.fleet.instances", str(count), scheme, registry_url
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=pipe, stdout=pipe)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        url = await process.stdout.readuntil()
        yield Fleet(url.decode().strip(), process.stdin, process.stdout)
    finally:
        process.stdin.close()
        await process.wait()


async def change_ms(fleet: Fleet, subset: int | None) -> float:
    """Return the median CPU time that one new instance costs a client."""
    costs_s = []
    registry = open_registry(fleet.url)
    async with (
        rpcfw.connect(registry, cluster=rpcfw.ClusterOptions(subset=subset)) as client,
        contextlib.aclosing(registry.watch(SERVICE)) as snapshots,
    ):
        await client.ready(Stock)
        await anext(snapshots)
        for _ in range(_CHANGES):
            await asyncio.sleep(0.07)  # registries combine changes within 50 ms
            began = time.process_time()
            await fleet.run("change")
            await anext(snapshots)
            await asyncio.sleep(0.001)  # the client's own watch receives the same snapshot
            costs_s.append(time.process_time() - began)
    await registry.close()
    return statistics.median(costs_s) * 1000


async def changes(registry_url: str) -> Table:
    """Measure one change for each size of fleet."""
    rows = []
    for size in SIZES:
        # Datagram endpoints have no connections, whose heartbeats would be counted as part of the change.
        async with fleet_of(size, registry_url, "udp") as fleet:
            costs = [await change_ms(fleet, subset) for subset in (None, 20)]
        rows.append([f"{size:,}", *(f"{cost:.2f} ms" for cost in costs)])
    return Table("A client's CPU time for one change", ["Instances", "All nodes", "subset=20"], rows)


async def first_call_s(count: int, registry_url: str = "") -> tuple[float, float]:
    """Return the times until a default client has completed a call, and until it has connected to every instance."""
    async with fleet_of(count, registry_url) as fleet:
        began = time.monotonic()
        async with rpcfw.connect(fleet.url) as client:
            await client.stub(Stock).generation()
            first_s = time.monotonic() - began
            await client.ready(Stock, nodes=count)
            return first_s, time.monotonic() - began


async def new_client_ms(count: int) -> float:
    """Return the median time from creating a client with a list of addresses until its first reply."""
    times_s = []
    async with fleet_of(SIZES[0], "") as fleet:
        async with rpcfw.connect(fleet.url) as client:
            await client.ready(Stock)
            endpoints = [node.endpoint for node in client.nodes[:count]]
        for _ in range(_NEW_CLIENTS):
            began = time.perf_counter()
            async with rpcfw.connect(*endpoints) as client:
                await client.stub(Stock).generation()
                times_s.append(time.perf_counter() - began)
            await asyncio.sleep(0.005)  # lets the servers close their connections
    return statistics.median(times_s) * 1000


async def cores_for_dead_instances(count: int) -> float:
    """Return the share of a core that a client uses to reconnect to instances that refuse connections."""
    urls = [f"tcp://127.2.{number // 250}.{number % 250 + 1}:1" for number in range(count)]
    async with rpcfw.connect(*urls) as client:
        client.watch(Stock)
        await asyncio.sleep(5)
        began = time.process_time()
        await asyncio.sleep(5)
        return (time.process_time() - began) / 5


async def replacement(count: int, registry_url: str = "") -> Counter[str]:
    """Call a fleet while all its instances are replaced, and count the outcomes."""
    outcomes = Counter[str]()

    async def keep_calling(stock: Stock, replacing: asyncio.Task[None]) -> None:
        while not replacing.done():
            try:
                outcomes["new" if await stock.generation() else "old"] += 1
            except rpcfw.RpcError:
                outcomes["failed"] += 1
            await asyncio.sleep(0.01)

    async with (
        fleet_of(count, registry_url) as fleet,
        rpcfw.connect(fleet.url, cluster=rpcfw.ClusterOptions(subset=20)) as client,
    ):
        await client.ready(Stock)
        replacing = asyncio.create_task(fleet.run("replace"))
        await asyncio.gather(replacing, *(keep_calling(client.stub(Stock), replacing) for _ in range(8)))
    return outcomes


async def main() -> None:
    """Run the selected measurements, and print their results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument(
        "--registry", default="", metavar="URL", help="an empty registry instead of the built-in one"
    )
    options = parser.parse_args()
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    if "changes" in options.only:
        print((await changes(options.registry)).text())
    if "dead" in options.only:
        print(f"1,000 dead instances: {await cores_for_dead_instances(1_000):.0%} of a core")
    if "new-client" in options.only:
        for count in (3, 20):
            print(f"A new client of {count} addresses: first reply after {await new_client_ms(count):.2f} ms")
    if "first-call" in options.only:
        first_s, all_s = await first_call_s(4_000, options.registry)
        print(f"4,000 instances: first call after {first_s:.2f} s, all connected after {all_s:.1f} s")
    if "replacement" in options.only:
        outcomes = await replacement(10_000, options.registry)
        print(
            f"Replacing 10,000 instances, subset=20: {outcomes['failed']} of {outcomes.total():,} calls failed"
        )


if __name__ == "__main__":
    uvloop.run(main())
