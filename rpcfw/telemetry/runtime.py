"""Process metrics: event loop lag, task counts and garbage collection pauses.

CPU time, memory and file descriptors are already covered by prometheus_client and OpenTelemetry's system
instrumentation.
"""

import asyncio
import gc
import time
import weakref
from collections.abc import Iterator
from typing import Any

from rpcfw.telemetry.measurement import Distribution, Measurement, MetricKind, Point

INTERVAL_S = 0.25
"""Interval between measurements of the event loop lag, in seconds. Shorter stalls may not be detected."""
LAGS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
PAUSES_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0)


class LoopLag:
    """Measures event loop lag with a periodic timer. Measuring stops when this object is garbage collected."""

    def __init__(self, loop: asyncio.AbstractEventLoop, lags: Distribution) -> None:
        self.loop = loop
        self._lags = lags
        self._due_at = 0.0
        self._arm()

    def _arm(self) -> None:
        self._due_at = self.loop.time() + INTERVAL_S
        reference: weakref.ref[LoopLag] = weakref.ref(self)
        self.loop.call_at(self._due_at, _on_timer, reference)

    def measure(self) -> None:
        """Measure the event loop lag (how late the timer fired), and schedule the next measurement."""
        self._lags.add(max(0.0, self.loop.time() - self._due_at))
        self._arm()


def _on_timer(lag: weakref.ref[LoopLag]) -> None:
    meter = lag()
    if meter is not None:
        meter.measure()


class PauseMeter:
    """Measures garbage collection pauses. Measuring begins with `start()` and ends when this object is freed."""

    def __init__(self) -> None:
        self.pauses = [Distribution(PAUSES_S) for _ in gc.get_threshold()]  # one for each generation
        self._began_at = 0.0
        self._started = False

    def start(self) -> None:
        """Start timing garbage collection pauses."""
        if self._started:
            return
        self._started = True
        reference = weakref.ref(self)

        def on_collection(phase: str, info: dict[str, Any]) -> None:
            meter = reference()
            if meter is not None:
                meter.on_collection(phase, info["generation"])

        gc.callbacks.append(on_collection)
        weakref.finalize(self, _forget, on_collection)

    def on_collection(self, phase: str, generation: int) -> None:
        """Handle the start or end of a garbage collection."""
        if phase == "start":
            self._began_at = time.perf_counter()
        # `_began_at` is 0 if `start()` was called during this collection. The bounds check below is only a precaution.
        elif self._began_at and generation < len(self.pauses):
            self.pauses[generation].add(time.perf_counter() - self._began_at)


def _forget(on_collection: Any) -> None:
    if on_collection in gc.callbacks:
        gc.callbacks.remove(on_collection)


class Runtime:
    """Collects process-wide metrics: event loop lag, task counts and garbage collection pauses."""

    def __init__(self) -> None:
        self._lags = Distribution(LAGS_S)
        self._loops: dict[int, LoopLag] = {}
        self._pauses = PauseMeter()

    def watch_loop(self) -> None:
        """Start measuring event loop lag and garbage collection pauses."""
        loop = asyncio.get_running_loop()
        if id(loop) not in self._loops:
            self._loops = {key: lag for key, lag in self._loops.items() if not lag.loop.is_closed()}
            self._loops[id(loop)] = LoopLag(loop, self._lags)
            self._pauses.start()

    def measure(self) -> Iterator[Measurement]:
        """Yield the current event loop and garbage collection metrics. This method is thread-safe."""
        loops = [lag.loop for lag in list(self._loops.values()) if not lag.loop.is_closed()]
        yield Measurement(
            "rpcfw.event_loop.lag",
            MetricKind.HISTOGRAM,
            "s",
            f"Event loop lag, measured as the delay of a timer every {INTERVAL_S:g} s.",
            points=[Point({}, self._lags)],
        )
        yield Measurement(
            "rpcfw.event_loop.tasks",
            MetricKind.GAUGE,
            "",
            "Unfinished asyncio tasks.",
            points=[Point({}, sum(len(asyncio.all_tasks(loop)) for loop in loops))],
        )
        yield Measurement(
            "rpcfw.gc.pause",
            MetricKind.HISTOGRAM,
            "s",
            "Duration of garbage collection pauses.",
            ("cpython.gc.generation",),
            [
                Point({"cpython.gc.generation": generation}, pauses)
                for generation, pauses in enumerate(self._pauses.pauses)
            ],
        )
