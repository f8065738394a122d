"""Grows the flow control window of a stream whose peer is distant, much as TCP tunes its receive buffer.

A window carries at most its own size in each round trip. It only grows while its reader waits for the network, because
a larger window would let a slow reader buffer more without reading any faster.
"""

from __future__ import annotations

import asyncio
import math
from typing import Protocol

from rpcfw._core.budget import Budget

MIN_ROUND_TRIP_S = 0.005
"""With a shorter round trip, windows keep their size."""
MIN_READ_BYTES = 128 * 1024
"""Half of the default window. A stream needs no `WindowGrowth` until it has read this much, so short ones save it."""
_MAX_STREAM_BYTES = 8 * 1024 * 1024
_MAX_CONNECTION_BYTES = 32 * 1024 * 1024
"""The total growth of a connection's windows."""
_ROUND_TRIPS = 4
"""A window grows to the data of this many round trips, at the measured rate.

That rate can be as low as half a window per round trip, because credit is only returned for half a window at a time.
"""


class WindowOwner(Protocol):
    """The receiving end of a connection.

    Attributes:
        grown_bytes: The total growth of its windows.
    """

    grown_bytes: int

    def round_trip_s(self) -> float:
        """Return the shortest known round trip, or 0 if none is known yet."""
        ...


class WindowGrowth:
    """Decides how much the window of one stream grows, and reserves that memory.

    The stream must count its large messages with `take` and `give` instead of the budget's methods. They use the
    reserved memory first, so a larger window does not make them fail.

    Args:
        owner: The stream's connection.
        budget: The budget to reserve memory from.
        size: The initial size of the window.

    Attributes:
        size: The current size of the window.
    """

    __slots__ = ("_budget", "_due_bytes", "_grown_bytes", "_held_bytes", "_is_stopped", "_max_round_trip_s", "_owner",
                 "_period_s", "_read_at", "_read_bytes", "size")  # fmt: skip

    def __init__(self, owner: WindowOwner, budget: Budget, size: int) -> None:
        self.size = size
        self._owner = owner
        self._budget = budget
        # Large messages fill the grown window, so the stream reserves the larger of these two sizes, not their sum.
        self._grown_bytes = 0
        self._held_bytes = 0
        self._is_stopped = False
        # The rate is measured in periods of one window. The first begins when the sender gets its first credit.
        self._due_bytes = MIN_READ_BYTES
        self._read_bytes = 0
        self._read_at = -math.inf
        self._period_s = math.inf
        self._max_round_trip_s = math.inf

    def on_idle(self, read_bytes: int) -> int:
        """Return how much the window grows. Call this when the reader must wait, after `read_bytes` in total."""
        if read_bytes < self._due_bytes:
            return 0
        now = asyncio.get_running_loop().time()
        period_s = now - self._read_at
        # A busy process overestimates the round trip, which cannot exceed the time in which two windows were read.
        self._max_round_trip_s = min(self._max_round_trip_s, self._period_s + period_s)
        round_trip_s = min(self._owner.round_trip_s(), self._max_round_trip_s)
        gain = 0
        if min(round_trip_s, period_s) >= MIN_ROUND_TRIP_S:
            bytes_per_s = (read_bytes - self._read_bytes) / period_s
            gain = self.grow_to(min(int(bytes_per_s * round_trip_s * _ROUND_TRIPS), 2 * self.size))
        self._read_bytes = read_bytes
        self._read_at = now
        self._period_s = period_s
        self._due_bytes = read_bytes + self.size
        return gain

    def grow_to(self, size: int) -> int:
        """Enlarge the window toward `size`, as far as the limits allow, and return the gain."""
        gain = min(size, _MAX_STREAM_BYTES) - self.size
        gain = min(gain, _MAX_CONNECTION_BYTES - self._owner.grown_bytes)
        if gain <= 0 or self._is_stopped:
            return 0
        if not self._budget.take_early(self._further_bytes(self._grown_bytes + gain)):
            return 0
        self.size += gain
        self._grown_bytes += gain
        self._owner.grown_bytes += gain
        return gain

    def stop(self) -> None:
        """Return the growth to the connection and the budget, because the stream has ended."""
        self._budget.give(self._reserved_bytes - self._held_bytes)
        self._owner.grown_bytes -= self._grown_bytes
        self._grown_bytes = 0
        self._is_stopped = True

    def take(self, size: int) -> bool:
        """Count a large message of the stream. Return False if the budget has no room for it."""
        needed = self._further_bytes(self._held_bytes + size)
        if needed and not self._budget.take(needed):
            return False
        self._held_bytes += size
        return True

    def give(self, size: int) -> None:
        """Stop counting a large message."""
        before = self._reserved_bytes
        self._held_bytes -= size
        self._budget.give(before - self._reserved_bytes)

    @property
    def _reserved_bytes(self) -> int:
        return max(self._grown_bytes, self._held_bytes)

    def _further_bytes(self, total: int) -> int:
        """Return how much of `total` exceeds the memory that the stream has reserved."""
        return max(0, total - self._reserved_bytes)
