"""A client and a server on a simulated link with latency and limited bandwidth."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest import mock

import pytest

import rpcfw
from rpcfw import ConnectionLimits, ConnectionOptions, Limits
from rpcfw.grpc import Grpc
from rpcfw.testing import Conditions, simulate
from rpcfw.testing._network import tcp

KIB, MIB = 1024, 1024 * 1024
ROUND_TRIP_S = 0.1
FAR = Conditions(latency_s=ROUND_TRIP_S / 2, bandwidth_bytes_s=25_000_000)
NEAR = Conditions(latency_s=0.001, bandwidth_bytes_s=25_000_000)
SLOW = Conditions(latency_s=0.001, bandwidth_bytes_s=5_000_000)
CRAWLING = Conditions(latency_s=0.001, bandwidth_bytes_s=250_000, segment_bytes=16 * KIB)
FIXED = ConnectionLimits(window_bytes=256 * KIB)

both_protocols = pytest.mark.parametrize("scheme", ["tcp", "grpc"])
both_directions = pytest.mark.parametrize("direction", ["download", "upload"])


@rpcfw.service("tests.distance.Shelf")
class Shelf:
    def __init__(self):
        self.produced_bytes = 0
        self.reader = None
        self.notes = []

    async def download(self, items: int, item_bytes: int, fails: bool = False) -> AsyncIterator[bytes]:
        for number in range(items):
            self.produced_bytes += item_bytes
            yield bytes([number % 256]) * item_bytes
        if fails:
            raise rpcfw.RpcError(rpcfw.Code.ABORTED, "the producer failed")

    async def upload(self, content: AsyncIterator[bytes]) -> None:
        await self.reader(content)

    async def export(self, size: int) -> bytes:
        return bytes(size)

    async def store(self, data: bytes) -> None: ...

    @rpcfw.method(oneway=True)
    async def note(self, number: int, data: bytes) -> None:
        self.notes.append(number)


class Link:
    """A client and a server in a simulation."""

    def __init__(self, simulation, server, shelf, client):
        self.simulation, self.server, self.shelf, self.client = simulation, server, shelf, client
        self.stub = client.stub(Shelf)
        (self.connection,) = client.channels[0].connections

    @property
    def now(self):
        return self.simulation.elapsed_s

    @property
    def used_bytes(self):
        """The memory that both sides have reserved."""
        session = self.connection.session
        budget = getattr(session, "budget", None) or self.connection.budget
        return budget.used + self.server._resources.budget.used

    async def transfer(self, direction, reader, items=100_000, item_bytes=32 * KIB, fails=False):
        """Send a stream to `reader`, which runs on the receiving side."""
        if direction == "download":
            await reader(self.stub.download(items, item_bytes, fails))
        else:
            self.shelf.reader = reader
            await self.stub.upload(self.shelf.download(items, item_bytes, fails))

    async def duration_s(self, awaitable):
        began = self.now
        await awaitable
        return self.now - began


def on_link(
    scheme,
    scenario,
    conditions=FAR,
    connection=None,
    max_memory_bytes=512 * MIB,
    other_services=(),
    **changes,
):
    """Simulate `scenario(link)`, and return its result. `changes` are further fields of the server's `Limits`."""
    connection, shelf, servers = connection or ConnectionLimits(), Shelf(), []

    async def serve(host):
        limits = Limits(connection=connection, max_memory_bytes=max_memory_bytes, **changes)
        protocols = [Grpc(reflection=False)]
        async with rpcfw.serve(
            shelf, *other_services, listen="tcp://far:7000", limits=limits, protocols=protocols
        ) as server:
            servers.append(server)
            await server.wait_closed()

    async def main(simulation):
        simulation.host("far", serve)
        await asyncio.sleep(1)
        options = ConnectionOptions(settings=connection, max_memory_bytes=max_memory_bytes)
        async with rpcfw.connect(
            f"{scheme}://far:7000", options=options, timeout_s=600, retry=None
        ) as client:
            await client.ready(Shelf)
            return await scenario(Link(simulation, servers[0], shelf, client))

    # The simulated kernel does not tune its buffers, whose usual size would limit a distant link.
    size = tcp.SEND_BUFFER_BYTES if conditions in (SLOW, CRAWLING) else 16 * MIB
    with mock.patch.multiple(tcp, SEND_BUFFER_BYTES=size, RECEIVE_BUFFER_BYTES=size):
        return simulate(main, seed=1, permute=False, conditions=conditions)


async def read(content, items):
    for _ in range(items):
        await anext(content)


async def read_all(content):
    async for _ in content:
        pass


@contextlib.asynccontextmanager
async def running(*coroutines):
    tasks = [asyncio.create_task(each) for each in coroutines]
    try:
        yield
        assert not any(task.done() for task in tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
