"""Busy polling: the loop looks for the next frame for a while before it sleeps, where that makes calls faster.

To sleep and be woken costs both sides tens of microseconds, more than many calls take. Polling for as long as sleeping
would cost, and only then sleeping, costs at most twice the optimum (Karlin et al., "Competitive randomized algorithms
for non-uniform problems", 1990); mutexes, schedulers and virtual machines do the same. Where waking up is cheap,
polling gains nothing. So waits with and without it are timed, with the processor time that they take, and compared. No
I/O happens here.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import os
import sys
from collections.abc import Callable
from time import perf_counter, thread_time

from rpcfw._core.speedups import PollPause

DEFAULT_TURNS = 64
_PAYS_FROM = 8
"""Polling was worth it when at least this number of frames came before it ended."""
_SAMPLES = 32
"""The number of waits for a frame that are timed with polling, and without, to compare their medians."""
_FEWEST_SAMPLES = 8
_WORTH = 0.8
"""Polling must make waits shorter than this part of those without it, since it keeps a core busy."""
_MOST_WORK = 1.3
"""The most processor time that a frame may take with polling, as a multiple of that without."""
_COMPARED_EVERY = 16_384
"""After this number of frames, polling is compared with sleeping again."""
_FIRST_PAUSE, _LONGEST_PAUSE = 64, 65_536
"""The number of writes before the next attempt; doubled each time that polling was not worth it."""
_LONG_YIELD_S = 10e-6
"""Yielding the core takes a tenth of that when nobody else wants it; an interrupt may lengthen one now and then."""
_LARGE_FOLD = 4
_LARGE_WRITES = 8
"""Polling lasts this many times longer while large messages are sent or received, and for some writes after them."""
_MAX_LONG_YIELDS, _FORGOTTEN_EVERY = 3, 32
"""The number of long yields that end the polling, and the number of frames after which they are forgotten."""


def _no_yield() -> None:
    """Where the system cannot be asked to let others run."""


_yield_core: Callable[[], None] = getattr(os, "sched_yield", _no_yield)


class _Record:
    """Whether polling has been worth it.

    Attributes:
        pause: how many writes pass before the next.
        longer: the same for the one after that, if the next is not worth it.
        asleep: the waits for frames without polling, in seconds.
        awake: the waits with polling; None once they have been compared.
        work_from: processor time when the waits of one kind began to be timed.
        work_asleep_s: the processor time of the waits without polling.
        patience_s: how long to poll for the next frame: the longest wait without polling.
    """

    __slots__ = ("asleep", "awake", "longer", "patience_s", "pause", "work_asleep_s", "work_from")

    def __init__(self) -> None:
        self.pause = self.longer = _FIRST_PAUSE
        self.asleep: list[float] = []
        self.awake: list[float] | None = []
        self.work_from = self.work_asleep_s = 0.0
        self.patience_s = math.inf

    def begin(self) -> None:
        """Polling begins."""
        if self.awake is not None:
            now = thread_time()
            self.work_asleep_s, self.work_from = now - self.work_from, now

    def is_worth_it(self) -> bool:
        """Whether polling makes waits shorter, at little more processor time. True as long as that is not known."""
        if self.awake is None or len(self.asleep) < _FEWEST_SAMPLES:
            return True
        self.patience_s = max(self.asleep)
        work_s = (thread_time() - self.work_from) / len(self.awake)
        is_cheap = work_s <= _MOST_WORK * self.work_asleep_s / len(self.asleep)
        return is_cheap and _median(self.awake) < _WORTH * _median(self.asleep)

    def pay(self) -> None:
        """It was worth it: poll again from the next write on."""
        self.longer = _FIRST_PAUSE

    def wait(self) -> None:
        """It was not worth it: the pause before the next time is doubled."""
        self.longer = min(2 * self.longer, _LONGEST_PAUSE)
        self.pause = self.longer
        self.compare()

    def compare(self) -> None:
        """Time waits again, first without polling."""
        self.asleep, self.awake = [], []
        self.patience_s = math.inf


def _median(values: list[float]) -> float:
    return sorted(values)[len(values) // 2]


class BusyPoller(PollPause):
    """Keeps the loop awake for a few turns after each write; shared by all connections of a client or server.

    It begins after some calls of `expect`, and goes on as long as it makes waits shorter at little more processor time.
    It ends when no frame came for `turns` turns, or for as long as waits without polling last, or when another process
    wants the core. After polling that was not worth it there is a pause, longer each time. While large messages are
    sent or received it takes four times as many turns, and is judged separately.

    Args:
        turns: how many turns of the loop to look for frames, about a microsecond and a half each; 0: never.
    """

    __slots__ = ("_active", "_charged", "_context", "_fresh", "_heard", "_large", "_large_left", "_left",
                 "_limit", "_long_yields", "_loop", "_over", "_quiet_from", "_record", "_small", "_turns",
                 "_written_at")  # fmt: skip

    def __init__(self, turns: int) -> None:
        if turns < 0:
            raise ValueError(f"busy_poll_turns={turns} must be 0, for never, or more")
        self._turns = turns
        self.left = 0 if turns else sys.maxsize
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context = contextvars.Context()  # its own, or it would keep that of the call that began it
        self._active = False
        self._fresh = False
        self._left = 0
        self._limit = turns + 1
        self._large_left = 0
        self._heard = 0
        self._written_at = 0.0
        self._long_yields = 0
        self._over = False
        self._quiet_from = 0.0
        self._small, self._large = _Record(), _Record()
        self._record = self._small  # the one that counts now
        self._charged = self._small  # the one of the polling in progress

    def expect(self) -> None:
        """Something was written, so an answer may come soon."""
        if self.left:
            self.left -= 1
            return
        if self._large_left:
            self._large_left -= 1
            if not self._large_left:
                self._record, self._limit = self._small, self._turns + 1
        if self._active:
            self._left = self._limit
            self._fresh = True
            if self._charged.awake is not None:
                self._written_at = perf_counter()
        elif self._record.pause > _SAMPLES and not self._large_left:
            self.left, self._record.pause = self._record.pause - _SAMPLES - 1, _SAMPLES
            self._written_at = 0.0
        elif self._record.pause:
            self._record.pause -= 1
            if self._record.pause < _SAMPLES:
                if self._record.pause == _SAMPLES - 1:
                    self._record.work_from = thread_time()
                self._written_at = perf_counter()
        elif self._turns:
            try:
                self._loop = asyncio.get_running_loop()
            except RuntimeError:
                return  # between two runs of the loop, where a stream was dropped
            self._active, self._left, self._heard, self._long_yields = True, self._limit, 0, 0
            self._fresh = True
            self._charged = self._record
            self._charged.begin()
            if self._charged.awake is not None:
                self._written_at = perf_counter()
            self._loop.call_soon(self._turn, context=self._context)

    def large(self) -> None:
        """Part of a large message was written or read: the other side takes as long for what comes next."""
        if not self._turns:
            return
        self._record.pause += self.left
        self.left = 0
        self._record, self._limit = self._large, _LARGE_FOLD * self._turns + 1
        self._large_left = _LARGE_WRITES
        self._left = self._limit

    def heard(self) -> None:
        """Something came."""
        if self._written_at:
            self._time_wait()
        if self._active:
            self._left = self._limit
            self._fresh = True
            self._heard += 1
            if self._heard % _FORGOTTEN_EVERY == 0:
                self._long_yields = 0
                if self._heard >= _COMPARED_EVERY:
                    self._charged.pause = _SAMPLES
                    self._charged.compare()
                    self._over = True

    def _time_wait(self) -> None:
        took_s, self._written_at = perf_counter() - self._written_at, 0.0
        record = self._record
        if not self._active:
            record.asleep.append(took_s)
        elif record is self._charged and record.awake is not None:
            record.awake.append(took_s)
            if len(record.awake) == _SAMPLES:
                if record.is_worth_it():
                    record.awake = None
                else:
                    record.wait()
                    self._over = True

    def _turn(self) -> None:
        assert self._loop is not None
        if self._over:
            self._active = self._over = False
            return
        left = self._left = self._left - 1
        if self._fresh:  # something was heard or written in the last turn
            self._fresh = False
            self._quiet_from = 0.0
        else:
            started = perf_counter()
            self._quiet_from = self._quiet_from or started
            _yield_core()
            if perf_counter() - started > _LONG_YIELD_S:
                self._long_yields += 1
            is_over = left <= 0 or started - self._quiet_from > self._charged.patience_s
            if is_over or self._long_yields == _MAX_LONG_YIELDS:
                self._end()
                return
        self._loop.call_soon(self._turn, context=self._context)

    def _end(self) -> None:
        self._active = False
        record = self._charged
        if self._long_yields == _MAX_LONG_YIELDS or self._heard < _PAYS_FROM:
            record.wait()
        else:
            record.pay()
