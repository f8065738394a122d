"""Hooks that notify the simulator of crash points, handler exceptions and new clients.

The hooks are implemented by `rpcfw.testing` and do nothing outside a simulation.
"""

from contextvars import ContextVar
from typing import Any

from rpcfw._imports import _keeper

__all__ = ["crash_point"]

HOST: ContextVar[Any] = ContextVar("rpcfw_sim_host", default=None)
"""The simulated host that the running code belongs to; `rpcfw.testing._loop.clock` sets it."""


def crash_point(name: str) -> None:
    """Mark a point where a simulation can crash the host, such as ``crash_point("after vote")``.

    Call this function between two steps to test how your code recovers if only the first step completes. If the test
    selects this point with `Host.crash_at` or a fault schedule, the host crashes here as in a power failure. Outside a
    simulation, this function does nothing.
    """
    host = HOST.get()
    if host is not None:
        host.reach(name)


def tell_host(error: BaseException) -> None:
    """Report an unexpected exception from a handler to the test simulator, if one is running."""
    host = HOST.get()
    if host is not None:
        host.raised(error)


def around_attempts(handler: Any, client: Any) -> Any:
    """Wrap a client's handler so that simulation tests can inject duplicate calls.

    Outside a simulation, return `handler` unchanged.
    """
    around = getattr(HOST.get(), "around_attempts", None)  # missing if the host is only a clock
    return handler if around is None else around(handler, client)


_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
