"""Deadlines of work that outlives its handler or is detached from any call."""

from __future__ import annotations

import asyncio
import math

import pytest

import rpcfw
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Leaf:
    """Takes five seconds, and tells how long it was given."""

    async def slow(self) -> float:
        left_s = rpcfw.current_call().remaining_s(asyncio.get_running_loop())
        await asyncio.sleep(5)
        return left_s


@rpcfw.service
class Leaving:
    """Leaves a call running behind its own reply."""

    def __init__(self, leaf: Leaf) -> None:
        self.leaf = leaf
        self.tasks: list[asyncio.Task[float]] = []

    async def later(self) -> None:
        async def work() -> float:
            await asyncio.sleep(3)  # the handler has returned long ago, and its time is over
            return await self.leaf.slow()

        self.tasks.append(asyncio.create_task(work()))

    async def at_once(self) -> None:
        with rpcfw.detached():
            self.tasks.append(asyncio.create_task(self.leaf.slow()))
        await asyncio.sleep(1)
        assert rpcfw.current_call().method.name == "at_once"


@pytest.mark.parametrize("method", ["later", "at_once"])
def test_work_that_a_handler_leaves_running_is_free_of_its_deadline(method: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        leaf = harness.connect(await harness.serve(Leaf()), timeout_s=None).stub(Leaf)
        leaving = Leaving(leaf)
        stub = harness.connect(await harness.serve(leaving), timeout_s=2).stub(Leaving)
        await getattr(stub, method)()
        assert await leaving.tasks[0] == math.inf
        await harness.close()

    scenario()


@virtual_time
async def test_code_that_is_detached_serves_no_call() -> None:
    @rpcfw.service
    class Looking:
        async def look(self) -> str:
            with rpcfw.detached(), pytest.raises(LookupError):
                rpcfw.current_call()
            return rpcfw.current_call().method.name

    harness = Harness("mem")
    assert await harness.connect(await harness.serve(Looking())).stub(Looking).look() == "look"
    await harness.close()
