"""Generating load: makes calls in a closed or an open loop, and records the results.

In a closed loop, a fixed number of calls is always in progress. A server that stalls then gets fewer calls, and the
results hide what the stall would have cost other callers. In an open loop, calls start at fixed times whatever the
server does, and the latency of each counts from its start time. That avoids coordinated omission, as Gil Tene's wrk2
does. How a call is made, and how results are shown, is decided elsewhere.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from rpcfw._cli.bench.results import Results
from rpcfw.errors import Code, Origin, RpcError

HOPELESS = (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED)
"""If the first call fails with one of these, all others would as well."""
_MAX_BURST = 64
"""Most calls to start before the loop turns, so that a generator that is behind still reads replies."""
_PAUSE_S = 0.01
"""Pause after a call that never left the client, so that failed connections do not repeat 100,000 times a second."""
_COARSE_S = 0.002
"""Event loops wake up with a precision of a millisecond. Shorter waits are done by turning the loop."""


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """How many calls to make, and when. A load ends after `seconds` or `calls`, whichever comes first.

    Attributes:
        in_flight: closed loop: number of calls always in progress; open loop: the maximum.
        rate: open loop: calls started per second; None for a closed loop.
        seconds: no call starts later.
        calls: the number of calls.
        phase: open loop: delay of the first call, as a fraction of the interval, from 0 to 1.
    """

    in_flight: int
    rate: float | None = None
    seconds: float | None = None
    calls: int | None = None
    phase: float = 0.0

    @property
    def scheduled(self) -> int | None:
        """Open loop: the number of calls that should start."""
        if self.rate is None:
            return None
        in_time = (
            math.inf if self.seconds is None else math.ceil(round(self.seconds * self.rate - self.phase, 6))
        )
        return int(min(in_time, math.inf if self.calls is None else self.calls))


class Clock(Protocol):
    """A clock that is more precise than the event loop's."""

    def now(self) -> float:
        """Monotonic time in seconds."""
        ...

    async def wait(self, seconds: float) -> None:
        """Let the loop turn, for at most this time and possibly much less."""
        ...


class WallClock:
    """The machine's clock. It spends the last milliseconds of a wait turning the loop, which uses the processor."""

    now = staticmethod(time.perf_counter)

    async def wait(self, seconds: float) -> None:
        """Sleep if the time is long, else let the loop turn once."""
        await asyncio.sleep(seconds - _COARSE_S if seconds > _COARSE_S else 0)


class Load:
    """One run of a plan.

    Args:
        call: makes a call, and records in the results what only it knows, such as the items of a stream.
        plan: the number of calls, and when they start.
        clock: by default the machine's.
        grace_s: seconds to wait for calls in progress after the end of `plan.seconds`. Calls that take longer are
            cancelled and counted as unfinished. If the plan has no `seconds`, there is no limit.

    Attributes:
        results: of the calls so far.
    """

    def __init__(
        self,
        call: Callable[[Results], Awaitable[object]],
        plan: Plan,
        clock: Clock | None = None,
        *,
        grace_s: float = math.inf,
    ) -> None:
        self.results = Results()
        self._call = call
        self._plan = plan
        self._clock = clock or WallClock()
        self._grace_s = grace_s
        self._running: set[asyncio.Task[None]] = set()
        self._pacing: asyncio.Task[None] | None = None
        self._stopped = False
        self._left = math.inf if plan.calls is None else plan.calls
        self._began = self._ends_at = 0.0
        self._cpu_began_s = 0.0
        self._refusal: RpcError | None = None

    async def run(self) -> None:
        """Make the calls, and wait for those in progress at the end, at most for the grace period.

        Raises:
            RpcError: the first call was refused for a reason that applies to all; see `HOPELESS`.
        """
        self._cpu_began_s = time.process_time()
        self._began = self._clock.now()
        self._ends_at = self._began + (math.inf if self._plan.seconds is None else self._plan.seconds)
        try:
            if self._plan.rate is None:
                for _ in range(int(min(self._plan.in_flight, self._left))):
                    self._start(self._caller())
            else:
                self._pacing = asyncio.create_task(self._keep_schedule(self._plan.rate))
                await asyncio.wait([self._pacing])
                if not self._pacing.cancelled():
                    self._pacing.result()
            if not await self._settle(max(self._ends_at, self._clock.now()) + self._grace_s):
                self.stop()
                await self._settle(math.inf)
        finally:
            self.stop()
            self.measure()
        if self._refusal is not None:
            raise self._refusal

    def stop(self) -> None:
        """Start no more calls, and cancel those in progress, which count as unfinished. `run` then returns."""
        self._begin_no_more()
        self._cut_off()

    def measure(self) -> Results:
        """Update the elapsed times in the results, and return them."""
        self.results.elapsed_s = self._clock.now() - self._began
        self.results.cpu_s = time.process_time() - self._cpu_began_s
        return self.results

    async def _settle(self, until: float) -> bool:
        """Wait for the calls in progress, at most until this time of the clock. Returns whether all have ended."""
        while self._running:
            left_s = until - self._clock.now()
            if left_s <= 0:
                return False
            done, _ = await asyncio.wait(self._running, timeout=None if left_s == math.inf else left_s)
            for task in done:
                if not task.cancelled():
                    task.result()
        return True

    async def _caller(self) -> None:
        """Closed loop: make one call after the other."""
        clock, results = self._clock.now, self.results
        record, call = results.latencies.record, self._call
        while self._left > 0 and not self._stopped:
            started = clock()
            if started >= self._ends_at:
                return
            self._left -= 1
            try:
                await call(results)
            except Exception as error:
                self._failed(error, clock() - started)
                # the call may have failed without waiting at all
                await self._clock.wait(_PAUSE_S if _never_left(error) else 0)
            except asyncio.CancelledError:
                results.unfinished += 1
                raise
            else:
                record(clock() - started)

    async def _keep_schedule(self, rate: float) -> None:
        """Open loop: start each call at its time."""
        clock, total = self._clock, self._plan.scheduled or 0
        began, number = self._began + self._plan.phase / rate, 0
        while number < total and not self._stopped:
            due = began + number / rate
            now = clock.now()
            if due > now:
                await clock.wait(due - now)
                continue
            over = math.floor((now - began) * rate)  # the last call that is due, apart from rounding
            upto = min(total, number + _MAX_BURST, max(over, number) + 1)
            for late in range(number, upto):
                if len(self._running) < self._plan.in_flight:
                    self._start(self._scheduled(began + late / rate))
                else:
                    self.results.not_started += 1
            number = upto
            await asyncio.sleep(0)

    async def _scheduled(self, due: float) -> None:
        clock, results = self._clock.now, self.results
        results.delays.record(max(clock() - due, 0.0))
        try:
            await self._call(results)
        except Exception as error:
            self._failed(error, clock() - due)
        except asyncio.CancelledError:
            results.unfinished += 1
            raise
        else:
            results.latencies.record(max(clock() - due, 0.0))

    def _failed(self, error: Exception, took_s: float) -> None:
        first = not self.results.errors and not self.results.latencies.count
        self.results.fail(error, took_s)
        if first and isinstance(error, RpcError) and error.code in HOPELESS:
            self._refusal = error
            self._begin_no_more()

    def _start(self, calling: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(calling)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def _begin_no_more(self) -> None:
        self._stopped = True
        if self._pacing is not None:
            self._pacing.cancel()  # the next call may start in an hour

    def _cut_off(self) -> None:
        for task in self._running:
            task.cancel()


def share(plan: Plan, parts: int) -> list[Plan]:
    """Divide a plan among several processes."""
    return [
        dataclasses.replace(
            plan,
            in_flight=_part(plan.in_flight, parts, number),
            rate=None if plan.rate is None else plan.rate / parts,
            calls=None if plan.calls is None else _part(plan.calls, parts, number),
            phase=number / parts,
        )
        for number in range(parts)
    ]


def _never_left(error: Exception) -> bool:
    return isinstance(error, RpcError) and error.executed is False and error.origin is not Origin.REMOTE


def _part(whole: int, parts: int, number: int) -> int:
    return whole // parts + (number < whole % parts)
