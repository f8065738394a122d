"""The event loop of the frame fuzzers, on which a seed gives the same run at any machine speed.

Real time would change the recorded frames, because requests contain their remaining time and streams batch their items
by time. It would also decide which deadlines expire.
"""

import asyncio
import random

from tests.support.virtual_time import VirtualLoop

TURN_S = 0.001
"""The virtual duration of one loop iteration.

It lets tiny timeouts expire. Keep it below the 5 ms for which a stream batches its items.
"""


class RepeatableLoop(VirtualLoop):
    """A loop with seeded randomness, whose clock also advances while it is busy."""

    def __init__(self):
        super().__init__()
        self._rng = random.Random(0)

    def time(self):
        return super().time() + self.turns * TURN_S

    def new_rng(self):
        """Return a generator for jitter and identifiers. `rpcfw._core.runtime.rng` calls this method."""
        return random.Random(self._rng.random())

    def drop_cancelled_timers(self):
        """Free the cancelled timers and their contexts, which asyncio removes lazily."""
        self._scheduled = sorted(timer for timer in self._scheduled if not timer.cancelled())
        self._timer_cancelled_count = 0


def run_repeatably(coroutine):
    """Run a coroutine on a new `RepeatableLoop`, and return its result."""
    with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
        return runner.run(coroutine)
