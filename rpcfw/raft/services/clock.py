"""The time and the random numbers of commands. They come from the log entry, or from a unit test.

While `now()` is ahead of the clocks, a restarted leader does not count the time between the last command and its
restart. Leases then last longer.
"""

import asyncio
import contextlib
import dataclasses
import datetime
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from random import Random

from rpcfw._core.call import serving
from rpcfw._core.principal import replicating
from rpcfw._core.runtime.clock import wall_clock
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger

logger = get_logger("rpcfw_raft")

STEP_S = 2e-6
"""The minimum time between two commands.

The gap lets the state machine date the first attempt of a retry strictly between two entries, at `STEP_S / 2` after the
earlier one. Half a step is one microsecond, which a Unix time in a float can still resolve.
"""
_MIN_SPEED = 0.9
_REPORTED_LEAD_S = 5.0


@dataclasses.dataclass(frozen=True)
class _Overrides:
    now: datetime.datetime | None = None
    rng: Random | None = None
    is_available: bool = True


_overrides = ContextVar("rpcfw_raft_overrides", default=_Overrides())  # noqa: B039  # it is frozen


def now() -> datetime.datetime:
    """Return the time of the current command, in UTC. It is the same on every member and never decreases.

    If a test calls the command directly, this is the system's time, or the one from `override`.
    """
    if (machine := replicating.get(None)) is not None:
        return datetime.datetime.fromtimestamp(machine.time, datetime.UTC)
    return _overrides_for("now").now or datetime.datetime.fromtimestamp(_system_time(), datetime.UTC)


def random() -> Random:
    """Return the current command's random number generator, which is seeded alike on every member.

    Do not use it for secrets. If a test calls the command directly, it can choose the seed with `override`.
    """
    if (machine := replicating.get(None)) is None:
        return _overrides_for("random").rng or new_rng()
    rng: Random = machine.rng or Random(machine.seed)
    machine.rng = rng
    return rng


def override(
    *, now: datetime.datetime | None = None, seed: int | None = None
) -> contextlib.AbstractContextManager[None]:
    """Set the time and the random seed for commands that a test calls directly. Running members ignore both.

    Example:
        ```python
        with rpcfw.raft.override(now=datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC), seed=1):
            assert await Locks().acquire("job")
        ```
    """
    overrides = _overrides.get()
    if now is not None:
        if getattr(now, "tzinfo", None) is None:
            raise ValueError(f"now must be a datetime with a time zone, such as datetime.UTC; got {now!r}")
        overrides = dataclasses.replace(overrides, now=now.astimezone(datetime.UTC))
    if seed is not None:
        overrides = dataclasses.replace(overrides, rng=Random(seed))
    return _using(overrides)


def unavailable() -> contextlib.AbstractContextManager[None]:
    """Make `now` and `random` raise `LookupError` during a `with` block.

    `Attributes` runs the service's constructor in this block, because each member would get different values there.
    """
    return _using(_Overrides(is_available=False))


@contextlib.contextmanager
def _using(overrides: _Overrides) -> Iterator[None]:
    with _overrides.set(overrides):
        yield


def _overrides_for(function: str) -> _Overrides:
    overrides = _overrides.get()
    # During a call, such as a read, the caller is a server and not a unit test, so do not fall back to local values.
    if serving() is not None or not overrides.is_available:
        raise LookupError(f"rpcfw.raft.{function}() can only be called in a command of a replicated service")
    return overrides


def _system_time() -> float:
    try:
        return wall_clock()
    except RuntimeError:  # a test without an event loop
        return time.time()


class LogClock:
    """Chooses the time of new log entries: the system's time, unless the log is ahead of it.

    A leader whose clock is ahead writes future times to the log. The log's time must never decrease, and leases would
    not expire if it stood still. It therefore advances at `_MIN_SPEED` until the system's clock has caught up.

    Args:
        system: returns the Unix time.
        timer: returns a monotonic time.
    """

    def __init__(self, system: Callable[[], float], timer: Callable[[], float]) -> None:
        self._system = system
        self._timer = timer
        self._latest = 0.0
        self._seen_at = timer()
        self._has_warned = False

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> LogClock:
        """Return the clock for a member that runs on a loop."""
        # A test can set `wall_clock` on its loop to control the Unix time.
        if system := getattr(loop, "wall_clock", None):
            return cls(system, loop.time)
        # Virtual time runs much faster than the system's clock, so as a timer it would push the log's time ahead.
        # Only simulated loops have `new_rng`.
        is_simulated = hasattr(loop, "new_rng")
        return cls(time.time, time.time if is_simulated else time.monotonic)

    def follow(self, logged: float) -> None:
        """Note the time of the last applied entry, which another leader may have chosen."""
        if logged > self._latest:
            self._latest = logged
            self._seen_at = self._timer()

    def next(self, logged: float) -> float:
        """Return the time for a new entry, given that of the last applied one."""
        if logged > self._latest:  # `follow` tests this too, but most commands can skip the call
            self.follow(logged)
        timer = self._timer()
        chosen = self._system()
        step_s = (timer - self._seen_at) * _MIN_SPEED
        earliest = self._latest + (step_s if step_s > STEP_S else STEP_S)  # noqa: FURB136  # faster than max()
        if chosen < earliest:
            self._report(earliest - chosen)
            chosen = earliest
        else:
            self._has_warned = False
        self._latest = chosen
        self._seen_at = timer
        return chosen

    def _report(self, lead_s: float) -> None:
        if lead_s > _REPORTED_LEAD_S and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "rpcfw.raft.now() is %.0f s ahead of this leader's clock, and runs at %.0f%% speed until they agree; "
                "check the clocks of all members",
                lead_s,
                100 * _MIN_SPEED,
            )
