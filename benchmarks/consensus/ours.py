"""A server, or the client, of a log that `rpcfw.raft` replicates.

    python -m benchmarks.consensus.ours serve FOLDER [--no-sync | --two-trips | --decorated] ADDRESS ADDRESS ADDRESS
    python -m benchmarks.consensus.ours measure [--decorated] ADDRESS ADDRESS ADDRESS

A server uses the first address.
"""

import asyncio
import contextlib
import sys
import time

import uvloop

import rpcfw
from benchmarks.consensus.exchange import answer_tasks, input_ends, say
from rpcfw.raft import Member
from rpcfw.router import ToLeader
from rpcfw.storage import FileStorage

RETRY_S = 0.01


class Counter:
    """Counts commands."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> int:
        self.count += 1
        return self.count

    def save(self) -> bytes:
        return b"%d" % self.count

    def load(self, state: bytes) -> None:
        self.count = int(state)


class Unsynced(FileStorage):
    """Storage that does not sync, so that data may only be in the system's memory."""

    async def append(self, name: str, data: bytes, *, sync: bool = False) -> None:
        await super().append(name, data)

    async def sync(self, name: str) -> None:
        pass


class TwoTrips(FileStorage):
    """Storage that writes and syncs in two trips to its thread, to show what a single trip saves."""

    async def append(self, name: str, data: bytes, *, sync: bool = False) -> None:
        await super().append(name, data)
        if sync:
            await self.sync(name)


@rpcfw.service("bench.Log")
class Log:
    """The service that accepts commands."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @rpcfw.idempotent  # it does not matter if a command is counted twice
    async def write(self, command: bytes) -> int:
        count: int = await self._member.propose(command)
        return count


@rpcfw.raft.replicated
@rpcfw.service("bench.DecoratedLog")
class DecoratedLog:
    """The same service with the decorator, which also deduplicates retries."""

    count: int

    async def write(self, command: bytes) -> int:
        self.count += 1
        return self.count


async def serve_decorated(storage: FileStorage, addresses: list[str]) -> None:
    async with rpcfw.raft.serve(DecoratedLog, addresses[0], peers=addresses, data=storage):
        say({"ready": True})
        await input_ends()


async def serve(storage: FileStorage, addresses: list[str]) -> None:
    member = Member(addresses[0], Counter(), storage, voters=addresses)
    async with rpcfw.serve(member.service, Log(member), lifespan=member, listen=addresses[0]):
        say({"ready": True})
        await input_ends()


async def measure(addresses: list[str], *, is_decorated: bool) -> None:
    async with rpcfw.connect(
        *addresses, cluster=rpcfw.ClusterOptions(routers=[ToLeader()]), timeout_s=30.0
    ) as client:
        log = client.stub(DecoratedLog) if is_decorated else client.stub(Log)

        async def write() -> None:
            while True:
                # no leader at the moment, so this write takes longer
                with contextlib.suppress(rpcfw.RpcError):
                    await log.write(b"x" * 16)
                    return
                await asyncio.sleep(RETRY_S)

        async def run(in_flight: int, seconds: float) -> list[float]:
            clock, latencies_us = time.perf_counter, list[float]()
            deadline = clock() + seconds

            async def keep_writing() -> None:
                begun = clock()
                while begun < deadline:
                    await write()
                    ended = clock()
                    latencies_us.append((ended - begun) * 1e6)
                    begun = ended

            await asyncio.gather(*(keep_writing() for _ in range(in_flight)))
            return latencies_us

        await write()
        await answer_tasks(run)


if __name__ == "__main__":
    role, *rest = sys.argv[1:]
    words, is_decorated = [word for word in rest if not word.startswith("--")], "--decorated" in rest
    if role == "measure":
        uvloop.run(measure(words, is_decorated=is_decorated))
    else:
        folder, *addresses = words
        kind = {"--no-sync": Unsynced, "--two-trips": TwoTrips}.get(rest[1], FileStorage)
        uvloop.run((serve_decorated if is_decorated else serve)(kind(folder), addresses))
