"""The wall clock, for times that are shared with others, such as the expiry of a token."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable


def wall_clock() -> float:
    """Seconds since 1970. A simulated loop has its own date."""
    told: Callable[[], float] = getattr(asyncio.get_running_loop(), "wall_clock", time.time)
    return told()
