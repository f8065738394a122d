"""Monotonic reads: after seeing a state, a client never sees an older one.

Two replicas lag by different amounts. A user whose calls alternate between them sees a score go up and down. To prevent
this, the balancer hashes the user's name and sends all of that user's calls to the same replica.

If that replica fails, the user moves to another one, which may be further behind. If that matters, send the last
version seen, as in `read_your_writes`.
"""

import asyncio
import itertools

import rpcfw
from examples.consistency.copies import Copy, start, url
from examples.consistency.lesson import expect
from rpcfw.balancer import ConsistentHash, RoundRobin, by_metadata
from rpcfw.testing import Simulation

PINNED = ConsistentHash(by_metadata("user"))


async def play(simulation: Simulation) -> None:
    """Read an increasing score ten times with each balancer."""
    await start(simulation, {"near": 0.1, "far": 2.0})
    simulation.host("stadium").call(score)
    await asyncio.sleep(10.0)
    print("A score goes up by one ten times a second. Ada reads it ten times.\n")
    for name, balancer, is_promised in (("any replica", RoundRobin(), False), ("her replica", PINNED, True)):
        async with rpcfw.connect(url("near"), url("far"), balancer=balancer) as client:
            await client.ready(Copy, nodes=2)
            replicas = rpcfw.with_options(client.stub(Copy), metadata={"user": "ada"})
            seen = []
            for _ in range(10):
                seen.append(int((await replicas.read("score")).text))
                await asyncio.sleep(0.1)
        print(f"{name}  {' '.join(map(str, seen))}")
        expect(
            (seen == sorted(seen)) == is_promised,
            f"{name}: the score goes {'only up' if is_promised else 'down'}",
        )


async def score() -> None:
    """Increment the score ten times a second."""
    async with rpcfw.connect(url("primary")) as client:
        for number in itertools.count():
            await client.stub(Copy).write("score", str(number))
            await asyncio.sleep(0.1)
