"""Schedules the calls of a load test and records the results.

A closed loop keeps a fixed number of calls in flight. A stalled server then receives fewer calls, so the results
understate the stall. An open loop starts calls on a fixed schedule and measures latency from the scheduled time. This
avoids coordinated omission, as in Gil Tene's wrk2.
"""

import asyncio
import dataclasses
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from rpcfw._cli.bench.results import Results
from rpcfw.errors import Code, Origin, RpcError

FATAL_CODES = (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED)
"""Error codes that indicate a permanent failure. The load test stops if its first call fails with one of them."""
_MAX_BURST = 64
"""Maximum number of calls to start per event loop iteration, which leaves time to process responses."""
_PAUSE_S = 0.01
"""Seconds to wait after a call could not be sent, to avoid reconnecting in a tight loop."""
_COARSE_S = 0.002
"""Delays shorter than this many seconds use busy waiting, because event loop timers are not precise enough."""


@dataclasses.dataclass(frozen=True, slots=True)
class LoadPlan:
    """The duration, concurrency and call rate of a load test.

    The test ends after `seconds` or `calls`, whichever limit is reached first.

    Attributes:
        in_flight: Number of concurrent calls in a closed loop, or their upper limit in an open loop.
        rate: Calls started per second in an open loop, or None for a closed loop.
        seconds: Time after which no more calls are started.
        calls: Total number of calls.
        phase: Delay of the first call in an open loop, as a fraction of the interval between calls.
    """

    in_flight: int
    rate: float | None = None
    seconds: float | None = None
    calls: int | None = None
    phase: float = 0.0

    @property
    def scheduled(self) -> int | None:
        """The total number of calls in a fixed-rate load test, or None if no rate is set."""
        if self.rate is None:
            return None
        # Round first, so that a floating-point error cannot add a call.
        in_time = (
            math.inf if self.seconds is None else math.ceil(round(self.seconds * self.rate - self.phase, 6))
        )
        return int(min(in_time, math.inf if self.calls is None else self.calls))


class Clock(Protocol):
    """The time source that a load test uses to schedule calls, with finer resolution than asyncio's timers."""

    def now(self) -> float:
        """Return monotonic time in seconds."""
        ...

    async def wait(self, seconds: float) -> None:
        """Sleep for up to `seconds`. This may return early, so the caller must check the time again."""
        ...


class WallClock:
    """A clock based on `time.perf_counter` that uses busy waiting for precise delays."""

    now = staticmethod(time.perf_counter)

    async def wait(self, seconds: float) -> None:
        """Sleep for 2 ms less than `seconds`. If `seconds` is 2 ms or less, just yield to the event loop."""
        await asyncio.sleep(seconds - _COARSE_S if seconds > _COARSE_S else 0)


class Load:
    """A single load test run, which makes calls according to a `LoadPlan`.

    Args:
        call: Makes one call and records extra results, such as the number of stream items.
        plan: The number and timing of calls.
        clock: The clock to use. Defaults to the system clock.
        grace_s: Seconds to wait for running calls after `plan.seconds`. Slower calls are cancelled and counted as
            unfinished. There is no limit if the plan has no `seconds`.

    Attributes:
        results: The results so far.
    """

    def __init__(
        self,
        call: Callable[[Results], Awaitable[object]],
        plan: LoadPlan,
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
        self._calls_left = math.inf if plan.calls is None else plan.calls
        self._began = self._ends_at = 0.0
        self._cpu_began_s = 0.0
        self._fatal_error: RpcError | None = None

    async def run(self) -> None:
        """Run the load test, then wait up to `grace_s` seconds for unfinished calls.

        Raises:
            RpcError: If the first call fails with one of the codes in `FATAL_CODES`.
        """
        self._cpu_began_s = time.process_time()
        self._began = self._clock.now()
        self._ends_at = self._began + (math.inf if self._plan.seconds is None else self._plan.seconds)
        try:
            if self._plan.rate is None:
                for _ in range(int(min(self._plan.in_flight, self._calls_left))):
                    self._start(self._call_repeatedly())
            else:
                self._pacing = asyncio.create_task(self._keep_schedule(self._plan.rate))
                # `_stop_starting` may cancel the task. Awaiting it directly would then raise CancelledError here.
                await asyncio.wait([self._pacing])
                if not self._pacing.cancelled():
                    self._pacing.result()
            if not await self._wait_for_calls(max(self._ends_at, self._clock.now()) + self._grace_s):
                self.stop()
                await self._wait_for_calls(math.inf)
        finally:
            self.stop()
            self.measure()
        if self._fatal_error is not None:
            raise self._fatal_error

    def stop(self) -> None:
        """Stop the test and make `run` return. Calls in progress are cancelled and counted as unfinished."""
        self._stop_starting()
        for task in self._running:
            task.cancel()

    def measure(self) -> Results:
        """Update the load test's elapsed times, and return the results recorded so far."""
        self.results.elapsed_s = self._clock.now() - self._began
        self.results.cpu_s = time.process_time() - self._cpu_began_s
        return self.results

    async def _wait_for_calls(self, until: float) -> bool:
        """Wait for running calls until the given clock time. Return whether all of them finished."""
        while self._running:
            left_s = until - self._clock.now()
            if left_s <= 0:
                return False
            done, _ = await asyncio.wait(self._running, timeout=None if left_s == math.inf else left_s)
            for task in done:
                if not task.cancelled():
                    task.result()
        return True

    async def _call_repeatedly(self) -> None:
        """Make calls one after another until the load test ends."""
        clock, results = self._clock.now, self.results
        record, call = results.latencies.record, self._call
        while self._calls_left > 0 and not self._stopped:
            started = clock()
            if started >= self._ends_at:
                return
            self._calls_left -= 1
            try:
                await call(results)
            except Exception as error:
                self._record_failure(error, clock() - started)
                # yield, because the call may have failed without suspending
                await self._clock.wait(_PAUSE_S if _was_not_sent(error) else 0)
            except asyncio.CancelledError:
                results.unfinished += 1
                raise
            else:
                record(clock() - started)

    async def _keep_schedule(self, rate: float) -> None:
        """Start calls at a fixed rate, without waiting for earlier calls to finish."""
        clock, total = self._clock, self._plan.scheduled or 0
        began, number = self._began + self._plan.phase / rate, 0
        while number < total and not self._stopped:
            due = began + number / rate
            now = clock.now()
            if due > now:
                await clock.wait(due - now)
                continue
            # Call `number` is known to be due, even if a rounding error makes the product smaller.
            last_due = max(number, math.floor((now - began) * rate))
            burst_end = min(last_due + 1, number + _MAX_BURST, total)
            for index in range(number, burst_end):
                if len(self._running) < self._plan.in_flight:
                    self._start(self._call_once(began + index / rate))
                else:
                    self.results.not_started += 1
            number = burst_end
            await asyncio.sleep(0)

    async def _call_once(self, due: float) -> None:
        """Make one call of a fixed-rate test, and measure its latency from the time at which it was due."""
        clock, results = self._clock.now, self.results
        results.delays.record(max(clock() - due, 0.0))
        try:
            await self._call(results)
        except Exception as error:
            self._record_failure(error, clock() - due)
        except asyncio.CancelledError:
            results.unfinished += 1
            raise
        else:
            results.latencies.record(max(clock() - due, 0.0))

    def _record_failure(self, error: Exception, took_s: float) -> None:
        first = not self.results.errors and not self.results.latencies.count
        self.results.fail(error, took_s)
        if first and isinstance(error, RpcError) and error.code in FATAL_CODES:
            self._fatal_error = error
            self._stop_starting()

    def _start(self, calling: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(calling)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def _stop_starting(self) -> None:
        self._stopped = True
        if self._pacing is not None:
            self._pacing.cancel()  # it may be sleeping until a much later call


def share(plan: LoadPlan, parts: int) -> list[LoadPlan]:
    """Divide a load test's calls into one smaller `LoadPlan` for each load generator process."""
    return [
        dataclasses.replace(
            plan,
            in_flight=_part(plan.in_flight, parts, number),
            rate=None if plan.rate is None else plan.rate / parts,
            calls=None if plan.calls is None else _part(plan.calls, parts, number),
            # Stagger the processes, so that their calls are evenly spaced instead of starting together.
            phase=number / parts,
        )
        for number in range(parts)
    ]


def _was_not_sent(error: Exception) -> bool:
    return isinstance(error, RpcError) and error.executed is False and error.origin is not Origin.REMOTE


def _part(whole: int, parts: int, number: int) -> int:
    """Return the size of one part. The first parts share the remainder."""
    size, remainder = divmod(whole, parts)
    return size + 1 if number < remainder else size
