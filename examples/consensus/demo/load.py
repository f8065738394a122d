"""Clients that write and read, and a history of their results, to check that no acknowledged write is lost.

Most writes go to keys of their own, so that each one that is lost is seen. The others contend for a few keys, with
reads between them: whether some order explains all results is for the checker of `rpcfw.testing`.
"""

from __future__ import annotations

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
    """What became of the writes.

    Attributes:
        acknowledged: writes that a client was told to have succeeded.
        unknown: writes whose outcome no client was told.
        lost: keys whose write was acknowledged, and that are not there.
        is_linearizable: whether some order of all operations explains all results.
        reason: why not, for people.
    """

    acknowledged: int
    unknown: int
    lost: tuple[str, ...]
    is_linearizable: bool
    reason: str

    @property
    def is_good(self) -> bool:
        """Whether the store has kept its promises."""
        return not self.lost and self.is_linearizable


class Load:
    """Clients of a store.

    Args:
        servers: their addresses, with commas between them.
        writers: how many write, each the next one when it has the answer.
        per_s: writes a second at most, of all writers together.
        rng: what chance decides here.

    Attributes:
        history: of all operations.
        writes: acknowledged so far.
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
        """Write and read until `stop`, and until the last answers are there."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._writers):
                tasks.create_task(self._write(f"w{number}"))
            for number in range(CONTENDERS):
                tasks.create_task(self._contend(f"c{number}"))

    def stop(self) -> None:
        """Begin nothing more."""
        self._stopping = True

    def last_second(self) -> int:
        """Writes that were acknowledged in the last second."""
        begun = asyncio.get_running_loop().time() - 1.0
        while self._recent and self._recent[0] < begun:
            self._recent.popleft()
        return len(self._recent)

    async def accepted_after(self, moment: float) -> float:
        """When the first write is acknowledged later than this, by the loop's clock."""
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
        """One operation, written down with what came of it."""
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
        """Read all that was written, and hold it against what the clients were told. Nothing may write any more."""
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
