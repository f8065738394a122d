"""in_memory: a server and its client in one process, connected in memory, for simple tests of a service.

There are no ports, no files and no network, real or simulated. It runs on any loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

from msgspec import UNSET, UnsetType

import rpcfw
from rpcfw.middleware import Retry
from rpcfw.transport import MemoryTransport

__all__ = ["in_memory"]

_QUIET = rpcfw.Limits(block_threshold_s=None)
"""Without the watchdog, which is a thread."""


@contextlib.asynccontextmanager
async def in_memory(
    *implementations: Any,
    middleware: Sequence[rpcfw.Middleware] = (),
    client_middleware: Sequence[rpcfw.Middleware] | None = None,
    retry: Retry | UnsetType | None = UNSET,
    limits: rpcfw.Limits = _QUIET,
    timeout_s: float | None = 10.0,
    observers: Sequence[rpcfw.Observer] = (),
) -> AsyncIterator[rpcfw.Client]:
    """A context manager that serves implementations, and returns a client.

        async with in_memory(Shop()) as client:
            assert await client.stub(Orders).get(7) == Order(7)

    Args:
        implementations: as for `rpcfw.serve`. The client gets the tracebacks of unexpected errors.
        middleware: the server's.
        client_middleware: the client's, with the retries that `rpcfw.connect` gives it.
        retry: the client's, as for `rpcfw.connect`.
        limits: the server's; by default without the watchdog.
        timeout_s: the default timeout of unary calls.
        observers: are told of each call by the server and by the client.
    """
    transports = {"mem": MemoryTransport()}
    server = rpcfw.serve(
        *implementations,
        listen="mem://test",
        middleware=middleware,
        limits=limits,
        dev=True,
        transports=transports,
        observers=observers,
    )
    async with server:
        client = rpcfw.connect(
            server.endpoint,
            timeout_s=timeout_s,
            middleware=client_middleware,
            retry=retry,
            transports=transports,
            observers=observers,
        )
        async with client:
            yield client
