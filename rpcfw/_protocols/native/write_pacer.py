"""Decides whether a client with many calls in flight writes some of them early, or all of a loop turn together.

Where client and server have a core each, the server works on the first calls while the client makes the rest, so early
writes are better. Where they share a core, each early write only makes the system switch between the two. A process
cannot see which is the case, and it changes. So both ways are timed in turn, and the quicker one is kept for a while.
No I/O happens here.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from time import perf_counter

_SETTLING_READS = 4
"""After a change, the first replies answer calls that were written the other way."""
_TIMED_READS, _TIMINGS = 12, 8
"""How many reads are timed together, and how many timings of each way are compared."""
_WORTH = 0.93
"""Joined writes must bring replies in less than this part of the time: what is measured varies."""
_FIRST_PAUSE, _LONGEST_PAUSE = 4096, 262_144
"""How many replies come before the next comparison; four times as many after each that changes nothing."""


class WritePacer:
    """Finds the better way by the time that replies take, over all connections of a client that have a socket.

    Args:
        clock: gives seconds.

    Attributes:
        is_timing: both ways are compared now, so each reply counts.
        read_number: of the last read. By it a connection finds out whether others have read since it did.
    """

    __slots__ = ("_clock", "_frames", "_is_joining", "_kept", "_longer", "_pause", "_reads", "_since",
                 "_timings", "is_timing", "read_number")  # fmt: skip

    def __init__(self, clock: Callable[[], float] = perf_counter) -> None:
        self._clock = clock
        self._is_joining = self._kept = self.is_timing = False
        self._pause = self._longer = _FIRST_PAUSE
        self._reads = self._frames = self.read_number = 0
        self._since = 0.0
        self._timings: tuple[list[float], list[float]] = ([], [])  # of early writes, of joined ones

    def joins(self, frames: int) -> bool:
        """A read brought this number of replies: whether the calls that follow are written together."""
        if self._pause > 0:
            self._pause -= frames
            self.is_timing = self._pause <= 0
            return self._is_joining
        self._reads += 1
        if self._reads == _SETTLING_READS:
            self._since, self._frames = self._clock(), 0
        elif self._reads > _SETTLING_READS:
            self._frames += frames
            if self._reads == _SETTLING_READS + _TIMED_READS:
                self._note_timing()
        return self._is_joining

    def _note_timing(self) -> None:
        early, joined = self._timings
        timings = joined if self._is_joining else early
        timings.append((self._clock() - self._since) / max(self._frames, 1))
        self._reads, self._is_joining = 0, not self._is_joining
        if min(len(early), len(joined)) == _TIMINGS:
            self._is_joining = median(joined) < _WORTH * median(early)
            is_new = self._is_joining != self._kept
            self._kept = self._is_joining
            self._pause = self._longer = _FIRST_PAUSE if is_new else min(4 * self._longer, _LONGEST_PAUSE)
            self.is_timing = False
            early.clear()
            joined.clear()
