"""PropagatePriority: gives calls a priority, and passes it on to the calls made while serving them."""

from __future__ import annotations

from rpcfw._core.call import Handler
from rpcfw._core.checks.arguments import check_instance
from rpcfw._core.metadata import NO_METADATA
from rpcfw.limiter.priority import PRIORITY, Priority
from rpcfw.middleware.propagate import propagating


class PropagatePriority:
    """Client middleware that marks each call with a priority, which the limits of servers use.

    A call keeps the priority that it was given by ``rpcfw.with_options(stub, metadata=Priority.CRITICAL.metadata)``.
    Otherwise it gets that of the call being served, from hop to hop, or else `default`.

    Args:
        default: of calls that are made while none is being served. None sends nothing: `Priority.NORMAL` for servers.
    """

    def __init__(self, default: Priority | None = None) -> None:
        if default is not None:
            check_instance(default, "default", Priority, "Priority.CRITICAL")
        self._default = default

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""
        default = NO_METADATA if self._default is None else self._default.metadata
        return propagating(handler, [PRIORITY], default)


CarryPriority = PropagatePriority  # the older name
