"""Measures event loop lag, which is the delay between a timer's scheduled and actual time.

When CPU-bound handlers block the loop, new calls wait without being counted as in progress. The lag is the only sign of
this kind of overload.
"""

import asyncio
import math

INTERVAL_S = 0.05
_SHARE = 0.3
"""Weight of the newest sample in the moving average of the event loop lag."""
_PEAK_DECAY = 0.9
"""Factor by which the peak event loop lag decays after each sample. The peak falls to about 5% in 1.5 seconds."""


class LagMeter:
    """A meter for the lag of the running event loop, using a single timer.

    Either call `start()` and `stop()`, or call `touch()` on each event. With `touch()`, the meter stops after an
    interval without events.

    Args:
        interval_s: The time between measurements, in seconds. Must be positive. Stalls much shorter than this may go
            unnoticed.

    Attributes:
        lag_s: An exponential moving average of the lag, in seconds.
        peak_s: The highest recent lag, which decays with each measurement.
        due_at: The event loop time at which the timer is due, or `math.inf` while stopped. If this time has passed, the
            loop is currently lagging.

    Example:
        ```python
        meter = LagMeter()
        meter.start()
        await asyncio.sleep(1)
        print(meter.lag_s)
        meter.stop()
        ```
    """

    def __init__(self, interval_s: float = INTERVAL_S) -> None:
        if not 0 < interval_s < math.inf:
            raise ValueError(f"interval_s must be a positive, finite number, got {interval_s!r}")
        self.interval_s = interval_s
        self.lag_s = 0.0
        self.peak_s = 0.0
        self.due_at = math.inf
        self._runs_until_stopped = False
        self._touched = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def measuring(self) -> bool:
        """Whether the meter is running."""
        return self._timer is not None

    def start(self) -> None:
        """Start measuring the running event loop until `stop()` is called."""
        self._runs_until_stopped = True
        self.touch()

    def stop(self) -> None:
        """Stop the timer and reset the measurements."""
        self._runs_until_stopped = self._touched = False
        self._reset()

    def touch(self) -> None:
        """Keep measuring event loop lag for at least one more interval, starting the timer if necessary."""
        self._touched = True
        loop = asyncio.get_running_loop()
        if loop is not self._loop:  # the meter is stopped or was running on another loop
            self._reset()
            self._loop = loop
            self._arm(loop)

    def overdue_s(self, now: float) -> float:
        """Return the number of seconds by which the timer is overdue, or 0 if it is not due yet."""
        return max(0.0, now - self.due_at)

    def _arm(self, loop: asyncio.AbstractEventLoop) -> None:
        self.due_at = loop.time() + self.interval_s
        self._timer = loop.call_at(self.due_at, self._measure)

    def _measure(self) -> None:
        assert self._loop is not None
        lag_s = max(0.0, self._loop.time() - self.due_at)
        self.lag_s += _SHARE * (lag_s - self.lag_s)
        self.peak_s = max(lag_s, self.peak_s * _PEAK_DECAY)
        if self._runs_until_stopped or self._touched:
            self._touched = False
            self._arm(self._loop)
        else:
            self._reset()

    def _reset(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._loop, self.due_at = None, None, math.inf
        self.lag_s = self.peak_s = 0.0
