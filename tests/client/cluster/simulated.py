"""Simulated servers at different distances from a client, which answer with their names."""

import asyncio
import math

import rpcfw
from rpcfw.testing import Conditions
from tests.support.harness import QUIET

CLIENT = "client"


@rpcfw.service("tests.Named")
class Named:
    def __init__(self, name):
        self._name = name

    async def name(self, key: str = "", delay_s: float = 0.0) -> str:
        if delay_s:
            await asyncio.sleep(delay_s)
        return self._name


def url(name, query=""):
    return f"tcp://{name}:7000?{query}".removesuffix("?")


async def start(simulation, name, latency_s=0.001, **options):
    """Start a server with the given one-way latency to the client."""

    async def serve(_):
        async with rpcfw.serve(Named(name), listen="tcp://0.0.0.0:7000", **{"limits": QUIET, **options}):
            await asyncio.Event().wait()

    simulation.host(name, serve)
    simulation.host(CLIENT)
    simulation.network.set(CLIENT, name, Conditions(latency_s=latency_s))
    await asyncio.sleep(0.01)


async def start_three(simulation):
    """Start `a`, `b` and `c`, which always complete their handshakes in that order."""
    for name, latency_s in (("a", 0.0005), ("b", 0.002), ("c", 0.005)):
        await start(simulation, name, latency_s)
    return [url(name) for name in "abc"]


def on_client(simulation, program):
    return simulation.host(CLIENT).call(program)


async def compute(simulation, seconds):
    """Block the client's event loop, while the servers and the network keep running."""

    async def resume():
        await asyncio.sleep(seconds)
        simulation.resume(CLIENT)

    simulation.host("scheduler").call(resume)
    simulation.pause(CLIENT)
    await asyncio.sleep(0)


def assert_shares(counts, weights):
    """Check that each count is within five standard deviations of its share of the weights."""
    calls = counts.total()
    assert calls
    for name, weight in weights.items():
        share = weight / sum(weights.values())
        assert abs(counts[name] - calls * share) <= 5 * math.sqrt(calls * share * (1 - share)), counts
