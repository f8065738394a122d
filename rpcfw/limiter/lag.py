"""LagMeter: the lag of an event loop, which is how much later than asked a timer fires.

When handlers compute on the loop, other calls wait before they count as in progress, and only the lag shows it. This is
the only module here that uses the running loop.
"""

from __future__ import annotations

import asyncio
import math

INTERVAL_S = 0.05
_SHARE = 0.3
"""Weight of the newest measurement in the average."""
_PEAK_DECAY = 0.9
"""The peak is multiplied by this after each measurement: a twentieth is left after 1.5 seconds."""


class LagMeter:
    """Measures the lag of the running loop with one timer at a time.

    Call `start` and `stop`, or call `touch` at each event: it then measures until there was no `touch` for an interval.

    Args:
        interval_s: seconds between two measurements, more than 0. When the loop is blocked for much less, that may go
            unnoticed.

    Attributes:
        lag_s: average of the recent measurements, in seconds; the newest counts most.
        peak_s: the highest measurement, which fades with each further one.
        due_at: when the timer should fire, in the loop's seconds; `math.inf` while it does not measure. A later time
            means that the loop lags now.
    """

    def __init__(self, interval_s: float = INTERVAL_S) -> None:
        if not 0 < interval_s < math.inf:
            raise ValueError(f"interval_s={interval_s!r} must be more than 0 seconds, and finite")
        self.interval_s = interval_s
        self.lag_s = 0.0
        self.peak_s = 0.0
        self.due_at = math.inf
        self._owned = False
        self._touched = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def measuring(self) -> bool:
        """Whether its timer is set."""
        return self._timer is not None

    def start(self) -> None:
        """Measure the running loop until `stop`."""
        self._owned = True
        self.touch()

    def stop(self) -> None:
        """Stop the timer, and forget what was measured."""
        self._owned = self._touched = False
        self._rest()

    def touch(self) -> None:
        """Measure for at least one more interval."""
        self._touched = True
        loop = asyncio.get_running_loop()
        if loop is not self._loop:  # it does not measure, or measured another loop
            self._rest()
            self._loop = loop
            self._arm(loop)

    def overdue_s(self, now: float) -> float:
        """How long the timer is overdue; 0 before it is due."""
        return max(0.0, now - self.due_at)

    def _arm(self, loop: asyncio.AbstractEventLoop) -> None:
        self.due_at = loop.time() + self.interval_s
        self._timer = loop.call_at(self.due_at, self._measure)

    def _measure(self) -> None:
        assert self._loop is not None
        lag_s = max(0.0, self._loop.time() - self.due_at)
        self.lag_s += _SHARE * (lag_s - self.lag_s)
        self.peak_s = max(lag_s, self.peak_s * _PEAK_DECAY)
        if self._owned or self._touched:
            self._touched = False
            self._arm(self._loop)
        else:
            self._rest()

    def _rest(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._loop, self.due_at = None, None, math.inf
        self.lag_s = self.peak_s = 0.0
