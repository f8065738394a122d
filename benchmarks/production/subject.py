"""Runs one library's production call as a benchmark subject."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

import uvloop

from benchmarks.drive import keep_in_flight
from benchmarks.production.workload import issue_token
from benchmarks.subject import Sample, Subject, Task, Workload

PlaceOrder = Callable[[], Awaitable[object]]


class ProductionSubject(Subject):
    """A library's servers and client.

    Args:
        serving: Runs the servers, and yields their address.
        calling: Takes that address and a token, checks one reply, and yields a function that makes a call.
    """

    name = "production call"
    workloads = frozenset({Workload.GET_ORDER})

    def __init__(
        self,
        serving: Callable[[], AbstractAsyncContextManager[str]],
        calling: Callable[[str, str], AbstractAsyncContextManager[PlaceOrder]],
    ) -> None:
        self.serving, self.calling = serving, calling

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        return uvloop.run(self._measure(address, task))

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with self.serving() as address:
            ready(address)
            await asyncio.Event().wait()

    async def _measure(self, address: str, task: Task) -> Sample:
        async with self.calling(address, issue_token()) as place_order:
            return await keep_in_flight(place_order, task.in_flight, task.seconds)
