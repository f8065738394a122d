"""The wall clock, for timestamps that are shared between processes, such as a token's expiry time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable


def wall_clock() -> float:
    """Return the current Unix time, or the simulated time on a simulated loop."""
    clock: Callable[[], float] = getattr(asyncio.get_running_loop(), "wall_clock", time.time)
    return clock()
