"""The host that the running code belongs to, and the clocks of hosts.

The host is a context variable, which tasks, timers and callbacks inherit from the code that made them. The loop and the
network are elsewhere.
"""

from __future__ import annotations

import contextvars
from typing import Protocol

from rpcfw.crash_points import HOST

START_S = 1_000.0
"""The true time at the start. It is not zero, which would hide code that forgets to ask for the time."""
OUTSIDE = "outside"
"""The network's name for the place of code that runs on no host."""


class SimHost(Protocol):
    """What the loop needs to know of a simulated host."""

    @property
    def name(self) -> str:
        """Its name on the network."""
        ...

    @property
    def dead(self) -> bool:
        """Whether it has lost its power, so that none of its code runs any more."""
        ...

    def local(self, true_s: float, /) -> float:
        """What this host's clock shows at a true time. It never goes back."""
        ...

    def true(self, local_s: float, /) -> float:
        """The true time at which this host's clock shows `local_s`, up to rounding."""
        ...


_HOST: contextvars.ContextVar[SimHost | None] = HOST


def current_host() -> SimHost | None:
    """The host that the running code belongs to; None outside of all hosts."""
    return _HOST.get()


def host_of(context: contextvars.Context) -> SimHost | None:
    """The host that code run in this context belongs to."""
    return context.get(_HOST)


def host_name() -> str:
    """The current host's name for the network, `OUTSIDE` where there is none."""
    host = _HOST.get()
    return OUTSIDE if host is None else host.name


def context_on(host: SimHost | None) -> contextvars.Context:
    """A copy of the current context in which code belongs to that host, for ``create_task(..., context=...)``."""
    context = contextvars.copy_context()
    context.run(_HOST.set, host)
    return context


def settle(context: contextvars.Context) -> None:
    """Make the code of an empty context belong to the current host."""
    host = current_host()
    if host is not None and _HOST not in context:
        context.run(_HOST.set, host)


def true_time_of(host: SimHost, local_s: float) -> float:
    """The first true time at which a host's clock shows `local_s`, or slightly later, but never earlier: a timer that
    fires too early would be set for the same time again and again.
    """
    true_s = host.true(local_s)
    step_s = max(abs(true_s), 1.0) * 2.0**-52
    while host.local(true_s) < local_s:
        true_s += step_s
        step_s *= 2.0
    return true_s
