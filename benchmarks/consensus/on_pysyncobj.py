"""A server, or the client, of a counter that PySyncObj replicates. It keeps nothing on disk.

    python -m benchmarks.consensus.on_pysyncobj serve [--tuned] HOST:PORT HOST:PORT HOST:PORT
    python -m benchmarks.consensus.on_pysyncobj measure [--tuned] HOST:PORT HOST:PORT HOST:PORT

A server uses the first address. The client is a node without a vote, which is how remote clients of PySyncObj work. By
default a leader sends entries every 100 ms, or when it has received something; with --tuned every 2 ms.
"""

import asyncio
import sys
import threading
import time
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from benchmarks.consensus.exchange import answer_tasks, input_ends, say

_TUNED_S = 0.002
"""The fastest of the settings that were tried: 2 ms, 10 ms, and no batches."""


class Counter(SyncObj):
    """Counts commands."""

    def __init__(self, own: str | None, others: list[str], *, is_tuned: bool) -> None:
        settings = {"appendEntriesPeriod": _TUNED_S} if is_tuned else {}
        self.ready = threading.Event()
        super().__init__(own, others, SyncObjConf(onReady=self.ready.set, **settings))
        self.count = 0

    @replicated
    def add(self, command: bytes) -> int:
        self.count += 1
        return self.count


class Window:
    """Keeps a number of writes in flight: each answer starts another write, in PySyncObj's own thread."""

    def __init__(self, counter: Counter, in_flight: int, seconds: float) -> None:
        self._counter = counter
        self._in_flight = in_flight
        self._deadline = time.perf_counter() + seconds
        self._latencies_us: list[float] = []
        self._left = in_flight
        self._over = threading.Event()

    def run(self) -> list[float]:
        for _ in range(self._in_flight):
            self._write()
        self._over.wait()
        return self._latencies_us

    def _write(self) -> None:
        begun = time.perf_counter()

        def answered(_: Any, failure: int) -> None:
            now = time.perf_counter()
            if failure == FAIL_REASON.SUCCESS:
                self._latencies_us.append((now - begun) * 1e6)
            if now < self._deadline:
                self._write()
                return
            self._left -= 1
            if not self._left:
                self._over.set()

        self._counter.add(b"x" * 16, callback=answered)


async def serve(addresses: list[str], *, is_tuned: bool) -> None:
    counter = Counter(addresses[0], addresses[1:], is_tuned=is_tuned)
    await asyncio.to_thread(counter.ready.wait)
    say({"ready": True})
    await input_ends()


async def measure(addresses: list[str], *, is_tuned: bool) -> None:
    counter = Counter(None, addresses, is_tuned=is_tuned)
    await asyncio.to_thread(counter.ready.wait)

    async def run(in_flight: int, seconds: float) -> list[float]:
        return await asyncio.to_thread(Window(counter, in_flight, seconds).run)

    await answer_tasks(run)


if __name__ == "__main__":
    role, *rest = sys.argv[1:]
    places = [word for word in rest if word != "--tuned"]
    asyncio.run((serve if role == "serve" else measure)(places, is_tuned="--tuned" in rest))
