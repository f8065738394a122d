"""A heap of timers ordered by global time, for hosts whose clocks run at different rates.

Timers that are due at the same time fire in the order they were added.
"""

import asyncio
import contextvars
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw.testing._loop.clock import SimHost, true_time_of

_FEW_CANCELLED = 100
"""Number of cancelled timers that may stay in the heap."""


class SimHandle(asyncio.Handle):
    """A faster `asyncio.Handle` that skips the debug mode check. In debug mode, the loop uses a regular handle."""

    __slots__ = ()

    def __init__(
        self,
        callback: Callable[..., object],
        args: Sequence[Any],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context | None = None,
    ) -> None:
        self._context = contextvars.copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None


class SimTimer(asyncio.TimerHandle):
    """A simulated timer. `clock` is the host whose clock the timer follows, or None for global time."""

    __slots__ = ("clock",)
    clock: SimHost | None
    _scheduled: bool

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: Sequence[Any],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context | None = None,
        clock: SimHost | None = None,
    ) -> None:
        SimHandle.__init__(self, callback, args, loop, context)  # type: ignore[arg-type]  # the same attributes
        self._when = when
        self._scheduled = False
        self.clock = clock


class Timers:
    """The pending timers of a simulated event loop, in a heap ordered by due time."""

    def __init__(self) -> None:
        # Each entry is `(global due time, sequence number, timer)`. The sequence number breaks ties.
        self.heap: list[tuple[float, int, SimTimer]] = []
        self._cancelled_count = 0
        self._next_sequence_number = itertools.count().__next__

    def set(self, timer: SimTimer) -> None:
        """Add a timer. Raises ValueError if its time is NaN."""
        due = timer._when if timer.clock is None else _due(timer)
        if math.isnan(due):
            raise ValueError("timer delay must be a number of seconds, got nan")
        heapq.heappush(self.heap, (due, self._next_sequence_number(), timer))
        timer._scheduled = True  # makes asyncio notify the loop of a cancellation

    def next_due(self) -> float:
        """Return the global time of the next active timer, or infinity if there is none."""
        heap = self.heap
        while heap and heap[0][2]._cancelled:
            heapq.heappop(heap)[2]._scheduled = False
            self._cancelled_count -= 1
        return heap[0][0] if heap else math.inf

    def move_due(self, now: float, ready: deque[asyncio.Handle]) -> None:
        """Move the timers that have expired to the event loop's queue of callbacks to run."""
        heap = self.heap
        while heap and heap[0][0] <= now:
            timer = heapq.heappop(heap)[2]
            timer._scheduled = False
            if timer._cancelled:
                self._cancelled_count -= 1
            else:
                ready.append(timer)

    def cancelled(self) -> None:
        """Count a cancelled timer, and purge cancelled timers from the heap once many have accumulated."""
        self._cancelled_count += 1
        if self._cancelled_count > _FEW_CANCELLED and 2 * self._cancelled_count > len(self.heap):
            self._keep(lambda timer: not timer._cancelled)

    def clock_changed(self, host: SimHost) -> None:
        """Reschedule a host's timers after a change of its clock."""
        self.heap = [
            (_due(timer) if timer.clock is host else due, number, timer) for due, number, timer in self.heap
        ]
        heapq.heapify(self.heap)

    def drop(self, host: SimHost) -> None:
        """Cancel a host's timers."""
        self._keep(lambda timer: not timer._cancelled and timer.clock is not host)

    def take(self, host: SimHost) -> list[SimTimer]:
        """Remove and return a host's timers."""
        taken = [timer for _, _, timer in self.heap if timer.clock is host and not timer._cancelled]
        for timer in taken:
            timer._scheduled = False
        # Cancelled timers stay in the heap, because `self._cancelled_count` still counts them.
        self.heap = [entry for entry in self.heap if entry[2].clock is not host or entry[2]._cancelled]
        heapq.heapify(self.heap)
        return taken

    def clear(self) -> None:
        """Cancel and remove all timers."""
        self._keep(lambda timer: False)

    def __len__(self) -> int:
        """Return the number of timers that have not been cancelled."""
        return len(self.heap) - self._cancelled_count

    def of_hosts(self) -> int:
        """Return the number of active timers that were set by hosts."""
        return sum(not timer._cancelled and timer.clock is not None for _, _, timer in self.heap)

    def _keep(self, wanted: Callable[[SimTimer], bool]) -> None:
        kept = []
        for entry in self.heap:
            _, _, timer = entry
            if wanted(timer):
                kept.append(entry)
            else:
                timer._scheduled = False  # otherwise `cancel` would call `Timers.cancelled`
                timer.cancel()
        heapq.heapify(kept)
        self.heap = kept
        self._cancelled_count = 0


def _due(timer: SimTimer) -> float:
    when = timer.when()
    if timer.clock is None or math.isinf(when):
        return when
    return true_time_of(timer.clock, when)
