"""The cost of a snapshot and of a write in a replicated service.

    python -m benchmarks.consensus.costs snapshot [--records 400000] [--members 1]
    python -m benchmarks.consensus.costs writes [--writes 20000]

The members and the client share one process. Times are the CPU time of all its threads, so they include waiting for
the GIL, but not for other programs.

Writes use a simulated network and disk, because real timing changes the size of batches from run to run. To count their
instructions, run two values of --writes under `valgrind --tool=cachegrind --cache-sim=no`, and take the difference.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import datetime
import decimal
import functools
import gc
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import pydantic

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.testing import Host, SimStorage, Simulation, simulate

BATCH = 2000
IN_FLIGHT = 64
LIMITS = rpcfw.Limits(block_threshold_s=None)


class Order(pydantic.BaseModel):
    """A record of about 60 bytes."""

    customer: str
    amount: decimal.Decimal
    at: datetime.datetime
    skus: list[str]


@raft.replicated
@rpcfw.service("bench.Orders")
class Orders:
    """A large state, and a cheap command."""

    orders: dict[int, Order]
    count: int

    async def load(self, start: int) -> None:
        for number in range(start, start + BATCH):
            amount = decimal.Decimal(number) / 100
            self.orders[number] = Order(customer=f"c{number}", amount=amount, at=raft.now(), skus=["tea"])

    async def clear(self) -> None:
        self.orders.clear()

    async def write(self, command: bytes) -> int:
        self.count += 1
        return self.count


@contextlib.asynccontextmanager
async def cluster(members: int, records: int) -> AsyncIterator[rpcfw.Client]:
    """Start and fill a cluster, and yield a client of its leader."""
    peers = [free_url() for _ in range(members)]
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        for number, url in enumerate(peers):
            await stack.enter_async_context(
                raft.serve(Orders, url, peers=peers, data=f"{folder}/{number}", limits=LIMITS)
            )
        async with rpcfw.connect(*peers, timeout_s=100) as client:
            await client.stub(Orders).write(b"")
            await asyncio.sleep(1)  # the first snapshot
            for start in range(0, records, BATCH):
                await client.stub(Orders).load(start)
            gc.collect()
            await client.stub(Orders).write(b"")
            leader = (await client.stub(raft.Admin).status()).leader
        assert leader is not None
        yield await stack.enter_async_context(rpcfw.connect(leader, timeout_s=100))


async def snapshot(members: int, records: int) -> None:
    """Print the longest time that a backup holds the event loop, and that it delays a write."""
    async with cluster(members, records) as client:

        async def download() -> int:
            return sum([len(part) async for part in client.stub(raft.Admin).backup()])

        async def longest(step: Callable[[], Awaitable[object]], pause_s: float) -> float:
            longest_s = 0.0
            while not backup.done():
                began = time.process_time()
                await asyncio.sleep(pause_s)
                await step()
                longest_s = max(longest_s, time.process_time() - began)
            return longest_s

        began = time.process_time()
        backup = asyncio.create_task(download())
        loop_s, write_s = await asyncio.gather(
            longest(nothing, 0.001), longest(lambda: client.stub(Orders).write(b""), 0.01)
        )
        print(
            f"{backup.result() / 1e6:.1f} MB in {time.process_time() - began:.2f} s; "
            f"longest hold of the loop {loop_s:.3f} s, slowest write {write_s:.3f} s"
        )
        await client.stub(Orders).clear()  # or each member would save it again when it stops
        await asyncio.sleep(0.5)


async def nothing() -> None:
    """Return without waiting."""


async def writes(simulation: Simulation, count: int) -> None:
    """Print the CPU time that three members and the client spend on a write."""
    peers = [f"tcp://n{number}:7000" for number in range(3)]

    async def serve(url: str, host: Host) -> None:
        data = SimStorage(host.disk)
        async with raft.serve(
            Orders, url, peers=peers, data=data, listen="tcp://0.0.0.0:7000", limits=LIMITS
        ) as server:
            await server.wait_closed()

    for number, url in enumerate(peers):
        simulation.host(f"n{number}").run(functools.partial(serve, url))
    await asyncio.sleep(1)
    async with rpcfw.connect(peers[0]) as client:
        leader = (await client.stub(raft.Admin).status()).leader
    assert leader is not None
    async with rpcfw.connect(leader) as client:
        orders = client.stub(Orders)
        began = time.process_time()
        for _ in range(count // IN_FLIGHT):
            await asyncio.gather(*(orders.write(b"x" * 16) for _ in range(IN_FLIGHT)))
        print(f"{(time.process_time() - began) / count * 1e6:.1f} µs per write")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("subject", choices=["snapshot", "writes"])
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--records", type=int, default=400_000)
    parser.add_argument("--writes", type=int, default=20_000)
    options = parser.parse_args()
    if options.subject == "snapshot":
        asyncio.run(snapshot(options.members, options.records))
    else:
        simulate(functools.partial(writes, count=options.writes), seed=1)
