"""VirtualClock: runs tests in virtual time, where a sleep of an hour takes no time, and no timeout fires by accident.

It has no network and no hosts; for these use a `Simulation`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from rpcfw.testing._loop.clock import START_S
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._loop.virtual import steady_garbage

T = TypeVar("T")


class VirtualClock:
    """Time that passes only while the code waits.

    Args:
        seed: of rpcfw's randomness on the loop, such as the jitter of retries.
    """

    def __init__(self, seed: int = 0) -> None:
        self.loop = SimLoop(seed)

    @property
    def elapsed_s(self) -> float:
        """Virtual seconds since the clock was made."""
        return self.loop.global_time() - START_S

    def run(self, main: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function in virtual time. May be called again, and the time continues.

        Raises:
            DeadlockError: it waits for ever.
        """
        with steady_garbage():
            return self.loop.run_until_complete(main())

    def close(self) -> None:
        """Cancel the tasks that are left, and close the loop."""
        if not self.loop.is_closed():
            self.loop.finish()
