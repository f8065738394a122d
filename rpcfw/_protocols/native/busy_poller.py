"""Reduces latency by making the event loop poll briefly for incoming data before it sleeps."""

# Sleeping and waking cost both sides tens of microseconds, which is more than many calls take. Polling for as long as a
# sleep would cost, and only then sleeping, costs at most twice the optimum (Karlin et al., "Competitive randomized
# algorithms for non-uniform problems", 1990). Mutexes, schedulers and virtual machines use the same strategy.
# Polling gains nothing if waking up is cheap, so this module compares wait times and CPU time with and without polling.
# The module performs no I/O.

import asyncio
import contextvars
import math
import os
import sys
from collections.abc import Callable
from time import perf_counter, thread_time

from rpcfw._core.speedups import PollPause

DEFAULT_TURNS = 64
_MIN_FRAMES = 8
"""The minimum number of frames that a polling period must receive to count as worthwhile."""
_SAMPLES = 32
"""The number of latency samples to collect with and without busy polling before comparing their medians."""
_MIN_BASELINE_SAMPLES = 8
_MAX_TIME_RATIO = 0.8
"""Busy polling is only used if the wait time with polling is less than this fraction of the time without it."""
_MAX_CPU_RATIO = 1.3
"""The maximum CPU time per frame with polling, as a multiple of the time without it."""
_COMPARED_EVERY = 16_384
"""The number of frames after which latency is measured again with and without busy polling."""
_FIRST_PAUSE, _LONGEST_PAUSE = 64, 65_536
"""The initial and maximum number of writes between busy polling attempts. The interval doubles after each failure."""
_LONG_YIELD_S = 10e-6
"""If `os.sched_yield` takes longer than this, another process is using the CPU. It normally takes 1 microsecond."""
_LARGE_FACTOR = 4
_LARGE_WRITES = 8
"""Polling lasts `_LARGE_FACTOR` times longer during large messages, and for `_LARGE_WRITES` writes after them."""
_MAX_LONG_YIELDS, _YIELDS_RESET_EVERY = 3, 32
"""The number of slow `os.sched_yield` calls that stop polling, and the number of frames between resets of that count.

A single slow call is tolerated, because an interrupt may have caused it.
"""


def _no_yield() -> None:
    """Do nothing. Used on platforms without `os.sched_yield`."""


_yield_core: Callable[[], None] = getattr(os, "sched_yield", _no_yield)


class _Measurements:
    """Latency and CPU measurements, used to decide whether busy polling is faster than letting the event loop sleep."""

    # pause: the number of writes before polling starts again.
    # backoff: the full length of the pause, which doubles each time that polling does not help.
    # sleeping_waits: the wait times without polling, in seconds.
    # polling_waits: the wait times with polling.
    # is_sampling: whether waits are timed while polling. That ends once polling has passed `is_worth_it`.
    # cpu_at_start: the CPU time at the start of the current series of samples.
    # sleeping_cpu_s: the CPU time used during the samples without polling.
    # patience_s: how long to poll for the next frame. This is the longest wait measured without polling.

    __slots__ = (
        "backoff",
        "cpu_at_start",
        "is_sampling",
        "patience_s",
        "pause",
        "polling_waits",
        "sleeping_cpu_s",
        "sleeping_waits",
    )

    def __init__(self) -> None:
        self.pause = self.backoff = _FIRST_PAUSE
        self.sleeping_waits: list[float] = []
        self.polling_waits: list[float] = []
        self.is_sampling = True
        self.cpu_at_start = self.sleeping_cpu_s = 0.0
        self.patience_s = math.inf

    def begin(self) -> None:
        """Start measuring the CPU usage of busy polling."""
        # The CPU time used without polling is recorded for comparison.
        if self.is_sampling:
            now = thread_time()
            self.sleeping_cpu_s, self.cpu_at_start = now - self.cpu_at_start, now

    def is_worth_it(self) -> bool:
        """Return whether busy polling reduces latency without using much more CPU time.

        Returns True if there are not enough samples yet.
        """
        if len(self.sleeping_waits) < _MIN_BASELINE_SAMPLES:
            return True
        self.patience_s = max(self.sleeping_waits)
        cpu_per_wait_s = (thread_time() - self.cpu_at_start) / len(self.polling_waits)
        is_cheap = cpu_per_wait_s <= _MAX_CPU_RATIO * self.sleeping_cpu_s / len(self.sleeping_waits)
        return is_cheap and _median(self.polling_waits) < _MAX_TIME_RATIO * _median(self.sleeping_waits)

    def reset_backoff(self) -> None:
        """Reset the delay between busy polling attempts to its initial value, because polling reduced latency."""
        self.backoff = _FIRST_PAUSE

    def back_off(self) -> None:
        """Double the delay before the next busy polling attempt, because polling did not reduce latency."""
        self.backoff = min(2 * self.backoff, _LONGEST_PAUSE)
        self.pause = self.backoff
        self.restart_sampling()

    def restart_sampling(self) -> None:
        """Discard the latency samples, so that waits with and without busy polling are measured again."""
        self.sleeping_waits, self.polling_waits = [], []
        self.is_sampling = True
        self.patience_s = math.inf


def _median(values: list[float]) -> float:
    return sorted(values)[len(values) // 2]


class BusyPoller(PollPause):
    """Keeps the event loop polling for a response for a short time after each write, instead of sleeping.

    All connections of a client or server share one poller.

    Args:
        turns: the number of loop iterations to poll for, at about 1.5 microseconds each. 0 disables polling.
    """

    # Polling starts after a number of `expect` calls and continues while it shortens waits at little extra CPU cost. It
    # stops if no frame arrives within `turns` iterations or within the longest wait measured without polling, or if
    # another process needs the core. If polling did not help, it backs off exponentially. While large messages are
    # transferred, polling lasts four times as long and is measured separately.

    __slots__ = (
        "_active",
        "_context",
        "_had_traffic",
        "_large",
        "_large_writes_left",
        "_long_yields",
        "_loop",
        "_max_turns",
        "_period_reads",
        "_period_record",
        "_quiet_from",
        "_record",
        "_should_stop",
        "_small",
        "_turns",
        "_turns_left",
        "_written_at",
    )

    def __init__(self, turns: int) -> None:
        if turns < 0:
            raise ValueError(f"busy_poll_turns must be non-negative, got {turns}; use 0 to disable polling")
        self._turns = turns
        # `left` is the number of writes that `expect` ignores during a pause in polling. It is in the base class, so
        # that C code can count it down. The whole remaining pause is `left + _record.pause` writes.
        self.left = 0 if turns else sys.maxsize
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context = contextvars.Context()  # avoids keeping a call's context alive
        self._active = False
        self._had_traffic = False  # whether data was received or written since the last iteration
        self._turns_left = 0
        # The number of iterations to poll for. The extra one directly follows a read or write, and does not wait.
        self._max_turns = turns + 1
        self._large_writes_left = 0  # see `_LARGE_WRITES`
        self._period_reads = 0
        self._written_at = 0.0
        self._long_yields = 0
        self._should_stop = False
        self._quiet_from = 0.0  # the time of the first iteration without traffic, or 0 until then
        self._small, self._large = _Measurements(), _Measurements()
        self._record = self._small  # the record for the current message size
        self._period_record = self._small  # the record of the current polling period

    def expect(self) -> None:
        """Record that data was written to a socket, and start busy polling for the response if that reduces latency."""
        # The poller alternates between a pause and a polling period. A pause is counted in writes, and its last
        # `_SAMPLES` writes are timed as the baseline without polling.
        if self.left:
            self.left -= 1
            return
        if self._large_writes_left:
            self._large_writes_left -= 1
            if not self._large_writes_left:
                self._record, self._max_turns = self._small, self._turns + 1
        if self._active:
            self._turns_left = self._max_turns
            self._had_traffic = True
            if self._period_record.is_sampling:
                self._written_at = perf_counter()
        elif self._record.pause > _SAMPLES and not self._large_writes_left:
            # Move the untimed writes to `left`, which is cheaper to count down. For example, a pause of 64 consists of
            # this write, 31 ignored writes in `left`, and 32 timed writes in `pause`.
            self.left, self._record.pause = self._record.pause - _SAMPLES - 1, _SAMPLES
            self._written_at = 0.0
        elif self._record.pause:
            self._record.pause -= 1
            if self._record.pause < _SAMPLES:
                if self._record.pause == _SAMPLES - 1:  # the first timed write
                    self._record.cpu_at_start = thread_time()
                self._written_at = perf_counter()
        elif self._turns:
            try:
                self._loop = asyncio.get_running_loop()
            except RuntimeError:
                return  # a stream was dropped while the loop was not running
            # The pause is over, so a polling period starts.
            self._active = True
            self._turns_left = self._max_turns
            self._period_reads = self._long_yields = 0
            self._had_traffic = True
            self._period_record = self._record
            self._period_record.begin()
            if self._period_record.is_sampling:
                self._written_at = perf_counter()
            self._loop.call_soon(self._turn, context=self._context)

    def large(self) -> None:
        """Extend the busy polling period, because a large message is being sent or received."""
        if not self._turns:
            return
        # `expect` has moved part of the current record's pause to `left`. Move it back before switching records.
        self._record.pause += self.left
        self.left = 0
        self._record, self._max_turns = self._large, _LARGE_FACTOR * self._turns + 1
        self._large_writes_left = _LARGE_WRITES
        self._turns_left = self._max_turns

    def heard(self) -> None:
        """Record that data was received from the peer, and measure the time since the last write."""
        # `_written_at` is 0 unless the wait after the last write is being timed.
        if self._written_at:
            self._time_wait()
        if self._active:
            self._turns_left = self._max_turns
            self._had_traffic = True
            self._period_reads += 1
            if self._period_reads % _YIELDS_RESET_EVERY == 0:
                self._long_yields = 0
                # Conditions can change, so a long polling period is interrupted to measure the baseline again.
                if self._period_reads >= _COMPARED_EVERY:
                    self._period_record.pause = _SAMPLES
                    self._period_record.restart_sampling()
                    self._should_stop = True

    def _time_wait(self) -> None:
        took_s, self._written_at = perf_counter() - self._written_at, 0.0
        record = self._record
        if not self._active:
            record.sleeping_waits.append(took_s)
        elif record is self._period_record and record.is_sampling:
            record.polling_waits.append(took_s)
            if len(record.polling_waits) == _SAMPLES:
                if record.is_worth_it():
                    record.is_sampling = False
                else:
                    record.back_off()
                    self._should_stop = True

    def _turn(self) -> None:
        """Poll once. While this callback reschedules itself, the event loop checks its sockets without sleeping."""
        assert self._loop is not None
        if self._should_stop:
            self._active = self._should_stop = False
            return
        left = self._turns_left = self._turns_left - 1
        if self._had_traffic:
            self._had_traffic = False
            self._quiet_from = 0.0
        else:
            started = perf_counter()
            self._quiet_from = self._quiet_from or started
            _yield_core()
            if perf_counter() - started > _LONG_YIELD_S:
                self._long_yields += 1
            is_over = left <= 0 or started - self._quiet_from > self._period_record.patience_s
            if is_over or self._long_yields == _MAX_LONG_YIELDS:
                self._end()
                return
        self._loop.call_soon(self._turn, context=self._context)

    def _end(self) -> None:
        self._active = False
        record = self._period_record
        if self._long_yields == _MAX_LONG_YIELDS or self._period_reads < _MIN_FRAMES:
            record.back_off()
        else:
            record.reset_backoff()
