"""The event loop's clock, and the wall clock for timestamps that other processes compare, such as expiry times."""

import asyncio
import time
from collections.abc import Callable

CLOCK_STEP_S = 0.001
"""The resolution of uvloop's clock, on which a fast call takes no time."""
TIMER_ERROR_S = 2.5 * CLOCK_STEP_S
"""How early a timer can appear to fire, also to another process.

uvloop rounds the delay to the nearest step, and the clocks of both the timer and the observer can be a step behind.
"""


def wall_clock() -> float:
    """Return the current Unix time, or the simulated time on a simulated loop."""
    clock: Callable[[], float] = getattr(asyncio.get_running_loop(), "wall_clock", time.time)
    return clock()


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the function that reads a loop's time. For asyncio loops this is `time.monotonic`, which is faster."""
    return time.monotonic if type(loop).time is asyncio.BaseEventLoop.time else loop.time
