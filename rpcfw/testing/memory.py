"""`in_memory`, which connects a server and a client in one process for simple service tests.

It uses no ports, files or network, whether real or simulated, and runs on any event loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import UNSET, UnsetType

import rpcfw
from rpcfw import Server as _Server  # noqa: F401  # loads the internal packages before their submodules
from rpcfw._server.lifespan import Lifespans
from rpcfw._server.skeleton import allow_missing_methods
from rpcfw.middleware import Retry
from rpcfw.transport import MemoryTransport

if TYPE_CHECKING:
    from rpcfw.transactions import Store, Transactions

__all__ = ["in_memory"]

_QUIET = rpcfw.Limits(block_threshold_s=None)
"""Server limits that disable the watchdog thread, which detects a blocked event loop."""


@contextlib.asynccontextmanager
async def in_memory(  # noqa: PLR0913  # independent options
    *implementations: Any,
    middleware: Sequence[rpcfw.Middleware] = (),
    client_middleware: Sequence[rpcfw.Middleware] | None = None,
    retry: Retry | UnsetType | None = UNSET,
    limits: rpcfw.Limits = _QUIET,
    timeout_s: float | None = 10.0,
    observers: Sequence[rpcfw.Observer] = (),
    transactions: Transactions | None = None,
    store: Store | None = None,
    lifespan: Lifespans = None,
    readiness: Sequence[Callable[[], object]] = (),
) -> AsyncIterator[rpcfw.Client]:
    """Start an in-memory server for the given services, and yield a client that is connected to it.

    The server runs in development mode, so the client receives the tracebacks of unexpected errors. A fake can
    implement only some methods of its interface. Calls of the others fail with UNIMPLEMENTED.

    Args:
        *implementations: the service implementations, as for `rpcfw.serve`.
        middleware: the server middleware.
        client_middleware: the client middleware. Retries are added as in `rpcfw.connect`.
        retry: the client's retry policy, as for `rpcfw.connect`.
        limits: the server limits. By default, the watchdog is disabled.
        timeout_s: the default timeout for unary calls, in seconds.
        observers: observers that are attached to both the server and the client.
        transactions: runs sagas, steps and the outbox. All its stubs call the given services, whatever their URLs.
        store: replaces the database of `transactions`.
        lifespan: the resources to open and close, as for `rpcfw.serve`.
        readiness: the readiness checks, as for `rpcfw.serve`.

    Example:
        ```python
        async with in_memory(Shop()) as client:
            assert await client.stub(Orders).get(7) == Order(7)
        ```
    """
    # Each block has its own transport, so several blocks can listen on "mem://test" at the same time.
    transports = {"mem": MemoryTransport()}
    if store is not None and transactions is None:
        raise TypeError("store replaces the database of a Transactions object; also pass transactions=...")
    async with contextlib.AsyncExitStack() as stack:
        if transactions is not None:
            stack.enter_context(transactions._in_memory(store))
        with allow_missing_methods():
            server = (rpcfw.serve if transactions is None else transactions.serve)(
                *implementations,
                listen="mem://test",
                middleware=middleware,
                limits=limits,
                dev=True,
                transports=transports,
                observers=observers,
                lifespan=lifespan,
                readiness=readiness,
            )
        await stack.enter_async_context(server)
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
