"""An event loop whose clock jumps to the next timer when nothing is ready.

Use it with ``mem://`` to test deadlines, keepalive, idle and age limits, and backoff. Do not use sockets, because
the clock does not wait for them. It is modeled on trio's MockClock with autojump and FoundationDB's simulation loop.
"""

from __future__ import annotations

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec

P = ParamSpec("P")

START_S = 1_000.0
"""The initial time. Zero would hide code that forgets to read the clock."""
LIMIT_S = 86_400.0
"""A test that exceeds this virtual time is hung, with a periodic timer advancing the clock."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An asyncio loop with a virtual clock. `turns` counts its iterations."""

    def __init__(self) -> None:
        self._now = START_S
        self.turns = 0
        super().__init__(_Jumping(self))
        self._clock_resolution = 1e-9  # as on Linux; Windows would run timers 16 ms early

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    def jump(self, seconds: float) -> None:
        """Advance the clock. Raises RuntimeError beyond `LIMIT_S`."""
        self._now += seconds
        if self._now > START_S + LIMIT_S:
            raise RuntimeError(
                f"{LIMIT_S:.0f} s of virtual time have passed: the test waits for what never happens"
            )


class _Jumping(selectors.DefaultSelector):
    """A selector that advances the loop's clock instead of blocking."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._loop.turns += 1
        ready = super().select(0)
        if ready or (timeout is not None and timeout <= 0):
            return ready
        if timeout is None:
            raise RuntimeError("every task waits and there is no timer: nothing will ever happen")
        self._loop.jump(timeout)
        return ready


def virtual_time(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run an async test on a loop of virtual time, and check that it leaves no task behind."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(_and_nothing_left(test(*args, **kwargs)))

    return run


async def _and_nothing_left(test: Coroutine[Any, Any, None]) -> None:
    await test
    for _ in range(10):
        await asyncio.sleep(0)
    left = asyncio.all_tasks() - {asyncio.current_task()}
    assert not left, f"tasks left behind: {left}"


def turns() -> int:
    """Return the running loop's iteration count. Raises TypeError on a loop of real time."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, VirtualLoop):
        raise TypeError(f"{loop!r} does not count its turns; mark the test with @virtual_time")
    return loop.turns


async def wakeups_within(seconds: float) -> int:
    """Return how often timers wake the event loop in the next `seconds`."""
    await asyncio.sleep(1e-6)
    began = turns()
    await asyncio.sleep(1e-6)
    turns_per_sleep = turns() - began
    began = turns()
    await asyncio.sleep(seconds)
    return turns() - began - turns_per_sleep


def now() -> float:
    """Return the seconds of virtual time since the test began."""
    return asyncio.get_running_loop().time() - START_S
