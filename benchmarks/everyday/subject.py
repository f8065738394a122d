"""Runs a server and its client as a benchmark subject, and checks the server's answers."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import uvloop

from benchmarks.drive import Meter
from benchmarks.everyday import orders
from benchmarks.everyday.cases import Case, Work
from benchmarks.everyday.values import VALUES
from benchmarks.subject import Sample, Subject, Task, Workload

Answer = list[Any] | dict[str, Any] | int
"""The content of a reply: the orders of a result, one of the `VALUES`, or the checksum of the large request."""

_MIN_CALLS = 3


@dataclasses.dataclass(frozen=True, slots=True)
class Caller:
    """A prepared call. `send` makes it, and `read` converts its reply for the check."""

    send: Callable[[], Awaitable[Any]]
    read: Callable[[Any], Answer]


Serving = Callable[[], AbstractAsyncContextManager[str]]
Calling = Callable[[str, Case], AbstractAsyncContextManager[Caller]]


def check(case: Case, answer: Answer) -> None:
    """Raise ValueError unless the answer matches the source data, and therefore the answers of all other servers."""
    if case.work in VALUES:
        is_equal = answer == VALUES[case.work]
    elif isinstance(answer, int) or case.work is Work.REQUEST:
        is_equal = answer == orders.checksum(orders.large_request())
    else:
        # Unlike ==, the JSON form distinguishes 19.90 from 19.9.
        found = orders.ORDER_LIST.dump_python(answer, mode="json")
        expected = orders.ORDER_LIST.dump_python(orders.MODELS[: case.size], mode="json")
        is_equal = found == expected
    if not is_equal:
        raise ValueError(f"the answer to {case.title!r} differs from the source data")


class EverydaySubject(Subject):
    """A server, and a client that keeps the calls of a case in flight. `Task.case` is the key of a `Case`.

    Args:
        serving: runs the server, and yields its host and port.
        calling: connects to that address, and yields the call of a case.
        packages: the distributions whose versions are reported.
    """

    name = "everyday calls"
    workloads = frozenset({Workload.GET_ORDER})

    def __init__(self, serving: Serving, calling: Calling, packages: tuple[str, ...]) -> None:
        self.serving = serving
        self.calling = calling
        self.packages = packages
        self._checked: set[Case] = set()

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        return uvloop.run(self._measure(address, Case.parse(task.case), task.seconds))

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with self.serving() as address:
            ready(address)
            await asyncio.Event().wait()

    async def _measure(self, address: str, case: Case, seconds: float) -> Sample:
        async with self.calling(address, case) as caller:
            # The first calls also open the connections and warm up the server.
            replies = await asyncio.gather(*(caller.send() for _ in range(case.in_flight)))
            if case not in self._checked:
                check(case, caller.read(replies[0]))
                self._checked.add(case)
            count = 0
            meter = Meter()

            async def keep_calling() -> None:
                nonlocal count
                while count < _MIN_CALLS or meter.elapsed_s < seconds:
                    await caller.send()
                    count += 1

            await asyncio.gather(*(keep_calling() for _ in range(case.in_flight)))
            return meter.sample(count)
