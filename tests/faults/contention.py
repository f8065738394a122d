"""Clients that compete for a few keys, and the checks of their history.

The contended keys change regularly. This keeps the linearizability check fast, because its cost grows exponentially
with the number of unknown outcomes per key.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import rpcfw
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.model import StoreKey
from rpcfw.testing import History, Operation, check_linearizable

TIMEOUTS_S = (5.0, 5.0, 5.0, 5.0, 5.0, 0.25, 0.25, 0.25)
"""One per client. Long timeouts retry writes across a failover, and short ones leave their outcome unknown."""
OPERATIONS = ("get", "get", "put", "append", "compare_and_set")
OPERATIONS_PER_KEY = 200
UNKNOWN_PER_KEY = 4
PAUSE_S = 0.02


@dataclasses.dataclass(frozen=True)
class Report:
    """Counts of the operations in a history, without those that failed and had no effect.

    Attributes:
        contended: operations that overlapped another one on the same key, where at least one of the two is a write.
        lost: keys that are missing although a write to them was acknowledged.
        violations: keys whose history is not linearizable.
        problems: the reasons why the run failed, if any.
    """

    operations: int
    contended: int
    acknowledged: int
    unknown: int
    lost: int
    violations: int
    problems: list[str]


def count_contended(operations: Iterable[Operation]) -> int:
    """Count the operations that overlap another one on the same key, where at least one of the two is a write."""
    running, contended = defaultdict(list), set()
    for operation in operations:
        others = [other for other in running[operation.key] if other.returned > operation.called]
        for other in others:
            if (operation.op, other.op) != ("get", "get"):
                contended |= {id(operation), id(other)}
        running[operation.key] = [*others, operation]
    return len(contended)


class Contention:
    """A workload that records its history.

    Args:
        connect: takes comma-separated addresses and `timeout_s`, and returns a client like `Store`.
        connect_to_member: takes one address, and returns a client like `Store` that does not retry.
    """

    def __init__(
        self, addresses: Sequence[str], connect: Callable, connect_to_member: Callable, rng: random.Random
    ) -> None:
        self.history = History()
        self._addresses = addresses
        self._connect = connect
        self._connect_to_member = connect_to_member
        self._rng = rng
        self._newest = 1
        self._begun = self._unknown = 0
        self._revisions: dict[str, int] = {}
        self._acknowledged = asyncio.Event()
        self._stopping = False

    async def run(self) -> None:
        """Read and write until `stop` is called, then wait for the operations in progress."""
        async with asyncio.TaskGroup() as tasks:
            for number, timeout_s in enumerate(TIMEOUTS_S):
                tasks.create_task(self._contend(f"c{number}", timeout_s))
            for number, address in enumerate(self._addresses):
                tasks.create_task(self._read_from(f"r{number}", address))
            tasks.create_task(self._write_unique_keys("w"))

    def stop(self) -> None:
        """Stop starting new operations."""
        self._stopping = True

    async def progress(self, writes: int = 50) -> None:
        """Wait until more writes have been acknowledged."""
        async with asyncio.timeout(60.0):
            for _ in range(writes):
                self._acknowledged.clear()
                await self._acknowledged.wait()

    def _key(self) -> str:
        """Return one of the two newest keys."""
        self._begun += 1
        if self._begun > OPERATIONS_PER_KEY or self._unknown >= UNKNOWN_PER_KEY:
            self._newest, self._begun, self._unknown = self._newest + 1, 0, 0
        return f"k{self._newest - self._rng.randrange(2)}"

    async def _contend(self, name: str, timeout_s: float) -> None:
        async with self._connect(",".join(self._addresses), timeout_s=timeout_s) as store:
            numbers = itertools.count()
            while not self._stopping:
                op, key, text = self._rng.choice(OPERATIONS), self._key(), f"{name}.{next(numbers)} "
                arguments = {"get": [], "compare_and_set": [self._revisions.get(key, 0), text]}
                await self._do(store, name, op, key, *arguments.get(op, [text]))

    async def _read_from(self, name: str, address: str) -> None:
        """Keep reading from one member, even if it is a follower or a deposed leader."""
        async with self._connect_to_member(address) as store:
            while not self._stopping:
                await self._do(store, name, "get", self._key())
                await asyncio.sleep(PAUSE_S)

    async def _write_unique_keys(self, name: str) -> None:
        """Write keys that are never overwritten, so that a lost write cannot be hidden by a later one."""
        async with self._connect(",".join(self._addresses), timeout_s=max(TIMEOUTS_S)) as store:
            numbers = itertools.count()
            while not self._stopping:
                await self._do(store, name, "put", f"{name}/{next(numbers)}", "x")
                await asyncio.sleep(PAUSE_S)

    async def _do(self, store: Store, client: str, op: str, key: str, *arguments: str | int) -> None:
        operation = self.history.begin(client, op, key, arguments)
        method = store.entry if op == "get" else getattr(store, op)
        try:
            result = await method(
                key, *(each.encode() if isinstance(each, str) else each for each in arguments)
            )
        except OutcomeUnknown:
            operation.unknown()
            self._unknown += 1
        except rpcfw.RpcError as error:
            operation.fail(error)
            await asyncio.sleep(PAUSE_S)
        else:
            if op == "get":
                operation.ok(result and [result.value.decode(), result.revision])
            else:
                operation.ok(result)
                self._acknowledged.set()
            if result:
                self._revisions[key] = result.revision if op == "get" else result

    async def check(self) -> Report:
        """Read every key once more, and check the history. The clients must have stopped."""
        operations = [each for each in self.history if each.status != "fail"]
        writes = [each for each in operations if each.op != "get"]
        reads = [self.history.begin("final", "get", key) for key in sorted({each.key for each in writes})]
        async with self._connect(",".join(self._addresses), timeout_s=30.0) as store:
            found = {
                each.key: [each.value.decode(), each.revision] for each in (await store.entries()).entries
            }
        for read in reads:
            read.ok(found.get(read.key))
        lost = sorted({each.key for each in writes if each.result and each.key not in found})
        unknown = sum(each.status == "unknown" for each in writes)
        contended = count_contended(operations)
        result = check_linearizable(self.history, StoreKey())
        failures = {
            f"acknowledged writes were lost: {lost[:10]}": lost,
            str(result): not result,
            "the run is too weak: most operations did not contend": contended * 2 <= len(operations),
            "the run is too weak: no write had an unknown outcome": not unknown,
        }
        problems = [problem for problem, has_failed in failures.items() if has_failed]
        violations = len(result.counterexamples)
        return Report(
            len(operations), contended, len(writes) - unknown, unknown, len(lost), violations, problems
        )
