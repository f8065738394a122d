"""`VirtualClock`, which runs tests in virtual time: sleeps return immediately and timeouts are deterministic.

It has no network or hosts. Use a `Simulation` if you need those.
"""

from collections.abc import Callable, Coroutine
from typing import Any

from rpcfw.testing._loop.clock import START_S
from rpcfw.testing._loop.loop import SimLoop
from rpcfw.testing._loop.virtual import steady_garbage


class VirtualClock:
    """Runs async code in virtual time, which only advances while all tasks are waiting.

    Real I/O and blocking calls raise `RealIOError`.

    Args:
        seed: the seed for rpcfw's randomness on this loop, such as retry jitter.
    """

    def __init__(self, seed: int = 0) -> None:
        self.loop = SimLoop(seed)

    @property
    def elapsed_s(self) -> float:
        """The virtual time since the clock was created, in seconds."""
        return self.loop.global_time() - START_S

    def run[T](self, main: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function in virtual time and return its result. The clock is not reset between calls.

        Raises:
            DeadlockError: if the function waits forever.
        """
        with steady_garbage():
            return self.loop.run_until_complete(main())

    def close(self) -> None:
        """Cancel any remaining tasks and close the loop."""
        if not self.loop.is_closed():
            self.loop.finish()
