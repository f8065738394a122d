"""Tracks which host the running code belongs to, and converts between host clocks and global time.

The current host is a context variable, which tasks, timers and callbacks inherit from the code that created them.
"""

import contextvars
from typing import Protocol

from rpcfw.crash_points import HOST

START_S = 1_000.0
"""The simulation clock's initial value. It is nonzero to expose code that assumes the clock starts at 0."""
OUTSIDE = "outside"
"""The network name for code that runs outside any host."""


class SimHost(Protocol):
    """The interface that the loop needs from a simulated host."""

    @property
    def name(self) -> str:
        """The host's name on the network."""
        ...

    @property
    def dead(self) -> bool:
        """Whether the host has lost power, so that its code no longer runs."""
        ...

    def local(self, true_s: float, /) -> float:
        """Convert a time on the simulation's clock to the time on this host's monotonic clock."""
        ...

    def true(self, local_s: float, /) -> float:
        """Convert a time on this host's clock to the time on the simulation's clock, up to rounding."""
        ...


_HOST: contextvars.ContextVar[SimHost | None] = HOST


def current_host() -> SimHost | None:
    """Return the simulated host that the running code belongs to, or None outside any host."""
    return _HOST.get()


def host_of(context: contextvars.Context) -> SimHost | None:
    """Return the simulated host that a `contextvars.Context` belongs to, or None."""
    return context.get(_HOST)


def host_name() -> str:
    """Return the current host's network name, or `OUTSIDE` if there is no host."""
    host = _HOST.get()
    return OUTSIDE if host is None else host.name


def context_on(host: SimHost | None) -> contextvars.Context:
    """Return a copy of the current context that belongs to `host`, for `create_task(..., context=...)`."""
    context = contextvars.copy_context()
    context.run(_HOST.set, host)
    return context


def settle(context: contextvars.Context) -> None:
    """Associate a `contextvars.Context` with the current simulated host, unless it already belongs to a host."""
    host = current_host()
    # A context from `context_on(None)` contains the variable, and so stays outside all hosts.
    if host is not None and _HOST not in context:
        context.run(_HOST.set, host)


def true_time_of(host: SimHost, local_s: float) -> float:
    """Convert a time on a host's clock to the time on the simulation's clock, rounding up.

    Rounding up prevents a timer from firing slightly early and being rescheduled for the same time forever.
    """
    true_s = host.true(local_s)
    step_s = max(abs(true_s), 1.0) * 2.0**-52  # about the smallest step that changes this float
    while host.local(true_s) < local_s:
        true_s += step_s
        step_s *= 2.0
    return true_s
