"""A load generator that records a history, used to check that no acknowledged write is lost.

Most writes use unique keys, so any lost write is detected. The other clients read and write a few contended keys. The
linearizability checker in `rpcfw.testing` verifies their results.
"""

import asyncio
import dataclasses
import random
from collections import deque
from typing import Any

import rpcfw
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.machine import Entry
from examples.consensus.store.model import StoreKey
from rpcfw.testing import History, check_linearizable

CONTENDED = ("a", "b", "c")
CONTENDERS = 3
TIMEOUT_S = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of verifying the history.

    Attributes:
        acknowledged: number of writes that were reported as successful.
        unknown: number of writes with an unknown outcome.
        lost: keys that are missing although their write was acknowledged.
        is_linearizable: whether the history is linearizable.
        reason: a human-readable explanation if it is not.
    """

    acknowledged: int
    unknown: int
    lost: tuple[str, ...]
    is_linearizable: bool
    reason: str

    @property
    def is_good(self) -> bool:
        """Whether no write was lost and the history is linearizable."""
        return not self.lost and self.is_linearizable


class Load:
    """A group of clients that generate load on a store.

    Args:
        servers: comma-separated server addresses.
        writers: number of concurrent writers. Each has one write in progress at a time.
        per_s: maximum total number of writes per second.
        rng: the random number generator.

    Attributes:
        history: the record of all operations.
        writes: number of acknowledged writes so far.
    """

    def __init__(self, servers: str, writers: int, per_s: float, rng: random.Random) -> None:
        self.history = History()
        self.writes = 0
        self._servers = servers
        self._writers = writers
        self._pause_s = writers / per_s
        self._rng = rng
        self._stopping = False
        self._recent: deque[float] = deque()
        self._awaited: list[tuple[float, asyncio.Future[float]]] = []

    async def run(self) -> None:
        """Read and write until `stop` is called, then wait for the operations in progress."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._writers):
                tasks.create_task(self._write(f"w{number}"))
            for number in range(CONTENDERS):
                tasks.create_task(self._contend(f"c{number}"))

    def stop(self) -> None:
        """Stop starting new operations."""
        self._stopping = True

    def last_second(self) -> int:
        """Return the number of writes acknowledged in the last second."""
        begun = asyncio.get_running_loop().time() - 1.0
        while self._recent and self._recent[0] < begun:
            self._recent.popleft()
        return len(self._recent)

    async def accepted_after(self, moment: float) -> float:
        """Wait for the first write that is acknowledged after `moment`, and return its event loop time."""
        accepted: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._awaited.append((moment, accepted))
        return await accepted

    async def _write(self, name: str) -> None:
        loop = asyncio.get_running_loop()
        async with Store.connect(self._servers, timeout_s=TIMEOUT_S) as store:
            number, due = 0, loop.time() + self._rng.random() * self._pause_s
            while not self._stopping:
                await asyncio.sleep(due - loop.time())
                due = max(due + self._pause_s, loop.time())
                await self.do(store, name, "put", f"{name}/{number}", str(number))
                number += 1

    async def _contend(self, name: str) -> None:
        revisions = dict.fromkeys(CONTENDED, 0)
        async with Store.connect(self._servers, timeout_s=TIMEOUT_S) as store:
            number = 0
            while not self._stopping:
                await asyncio.sleep(self._rng.expovariate(20.0))
                number += 1
                key, text = self._rng.choice(CONTENDED), f"{name}.{number} "
                op = self._rng.choice(["get", "get", "put", "append", "compare_and_set"])
                arguments = {"get": [], "compare_and_set": [revisions[key], text]}.get(op, [text])
                found = await self.do(store, name, op, key, *arguments)
                if isinstance(found, Entry):
                    revisions[key] = found.revision

    async def do(self, store: Store, client: str, op: str, key: str, *arguments: Any) -> Any:
        """Run one operation and record its result in the history."""
        operation = self.history.begin(client, op, key, arguments)
        method = store.entry if op == "get" else getattr(store, op)
        try:
            result = await method(
                key, *(argument.encode() if isinstance(argument, str) else argument for argument in arguments)
            )
        except OutcomeUnknown:
            operation.unknown()
            return None
        except rpcfw.RpcError as error:
            operation.fail(error)
            return None
        operation.ok([result.value.decode(), result.revision] if isinstance(result, Entry) else result)
        if op != "get":
            self._accepted()
        return result

    def _accepted(self) -> None:
        now = asyncio.get_running_loop().time()
        self.writes += 1
        self._recent.append(now)
        if self._awaited:
            for moment, accepted in self._awaited:
                if now > moment and not accepted.done():
                    accepted.set_result(now)
            self._awaited = [waiting for waiting in self._awaited if not waiting[1].done()]

    async def judge(self) -> Verdict:
        """Read all keys and verify them against the history. All writers must have stopped."""
        written = [operation for operation in self.history if operation.op != "get"]
        reads = {key: self.history.begin("reader", "get", key) for key in {each.key for each in written}}
        async with Store.connect(self._servers, timeout_s=4 * TIMEOUT_S) as store:
            found = {entry.key: entry for entry in (await store.entries()).entries}
        for key, read in reads.items():
            entry = found.get(key)
            read.ok(None if entry is None else [entry.value.decode(), entry.revision])
        acknowledged = [operation for operation in written if operation.status == "ok"]
        lost = tuple(each.key for each in acknowledged if each.result and each.key not in found)
        verdict = await asyncio.to_thread(check_linearizable, self.history, StoreKey())
        unknown = sum(operation.status == "unknown" for operation in written)
        return Verdict(len(acknowledged), unknown, lost, bool(verdict), str(verdict))
