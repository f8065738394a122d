"""The effect of a handler's exit on its cleanup and its remaining tasks."""

from __future__ import annotations

import asyncio
import functools
import signal
import sys
from collections.abc import Callable
from types import FrameType

import pytest

import rpcfw
from tests.platforms import LOOPS
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time

TURNS_TO_LEAVE = 10
LoopFactory = Callable[[], asyncio.AbstractEventLoop]


@rpcfw.service
class Keeper:
    def __init__(self) -> None:
        self.cleaned: list[str] = []
        self.later: asyncio.Task[int] | None = None
        self.other: Keeper | None = None

    async def wait(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.cleaned.append("begun")
            await asyncio.sleep(1)
            self.cleaned.append("ended")

    async def end(self, number: int) -> None:
        signal.raise_signal(number)
        await asyncio.Event().wait()

    async def number(self) -> int:
        return 7

    async def start(self) -> None:
        async def call_later() -> int:
            await asyncio.sleep(5)
            assert self.other is not None
            return await self.other.number()

        self.later = asyncio.create_task(call_later())


@virtual_time
async def test_a_handler_is_cancelled_once_so_that_its_cleanup_is_not_cut_short() -> None:
    harness = Harness("mem")
    keeper = Keeper()
    client = harness.connect(await harness.serve(keeper))
    waiting = asyncio.ensure_future(client.stub(Keeper).wait())
    await asyncio.sleep(1)
    waiting.cancel()  # a reset comes, and the clean-up begins
    await asyncio.sleep(0.5)
    assert keeper.cleaned == ["begun"]
    await client.close()  # the link is lost amid it
    await asyncio.sleep(3)
    assert keeper.cleaned == ["begun", "ended"]
    await harness.close()


@virtual_time
async def test_a_task_that_outlives_its_handler_does_not_inherit_the_deadline() -> None:
    harness = Harness("mem")
    keeper = Keeper()
    client = harness.connect(await harness.serve(keeper))
    keeper.other = client.stub(Keeper)
    await rpcfw.with_options(client.stub(Keeper), timeout_s=2).start()
    assert keeper.later is not None
    assert await keeper.later == 7
    await harness.close()


@pytest.mark.parametrize("new_loop", LOOPS.values(), ids=LOOPS)
@pytest.mark.parametrize(
    ("number", "ended_by"), [(signal.SIGTERM, SystemExit), (signal.SIGINT, KeyboardInterrupt)]
)
def test_a_signal_during_a_handler_ends_the_process_and_not_only_the_call(
    new_loop: LoopFactory, number: signal.Signals, ended_by: type[BaseException]
) -> None:
    harness = Harness("tcp")

    def leave(code: int, signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGINT:
            raise KeyboardInterrupt
        sys.exit(code)

    async def main() -> None:
        keeper = harness.connect(await harness.serve(Keeper()), middleware=[]).stub(Keeper)
        assert await keeper.number() == 7
        await asyncio.gather(keeper.end(number), return_exceptions=True)
        for _ in range(TURNS_TO_LEAVE):
            await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        before = signal.signal(number, functools.partial(leave, 3))
        try:
            with pytest.raises(ended_by):
                runner.run(main())
        finally:
            signal.signal(number, before)
            runner.run(harness.close())
