"""The `Listener` implementation shared by the socket transports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from rpcfw._core.endpoint import Endpoint
from rpcfw.transport.acceptor import Acceptor


class SocketListener:
    """Accepts connections for an endpoint, with one listening socket for each address that its host resolves to."""

    def __init__(
        self,
        endpoint: Endpoint,
        servers: Sequence[Acceptor | asyncio.Server],
        before_close: Callable[[], None] | None = None,
    ) -> None:
        """Wrap the listening servers. `before_close` runs once before they close, to remove a Unix socket file."""
        self.endpoint = endpoint
        self._servers = servers
        self._before_close = before_close
        self._closed = asyncio.Event()

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        if self._closed.is_set():
            return
        self._closed.set()
        if self._before_close is not None:
            self._before_close()
        for server in self._servers:
            server.close()

    async def wait_closed(self) -> None:
        """Wait until the listener is closed and its address is released."""
        # Not Server.wait_closed(), which from Python 3.12 on also waits for all links.
        await self._closed.wait()
        await asyncio.sleep(0)  # uvloop frees the descriptor in its next iteration
