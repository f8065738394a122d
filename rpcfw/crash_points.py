"""What a program tells the simulated host that it runs on: where it may lose its power, what a handler has raised, and
that a client was made.

What follows from it lives in `rpcfw.testing`. On a real machine nothing does.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

__all__ = ["crash_point"]

HOST: ContextVar[Any] = ContextVar("rpcfw_sim_host", default=None)
"""The simulated host that the running code belongs to; `rpcfw.testing._loop.clock` sets it."""


def crash_point(name: str) -> None:
    """Name a place between two steps that a crash must not tear apart, such as ``crash_point("after vote")``.

    A simulated host loses its power here if a test asks for it (`Host.crash_at`, a schedule). Anywhere else this does
    nothing.
    """
    host = HOST.get()
    if host is not None:
        host.reach(name)


def tell_host(error: BaseException) -> None:
    """A handler has raised an error that its interface does not declare: a test may end with it."""
    host = HOST.get()
    if host is not None:
        host.raised(error)


def around_attempts(handler: Any, client: Any) -> Any:
    """The handler that makes the attempts of a new client: a test may have calls of it arrive twice."""
    around = getattr(HOST.get(), "around_attempts", None)  # which a host that is only a clock lacks
    return handler if around is None else around(handler, client)
