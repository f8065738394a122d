"""The `Listener` of socket transports, which closes the acceptors of one endpoint.

The acceptors do the accepting.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from rpcfw._core.endpoint import Endpoint
from rpcfw.transport.acceptor import Acceptor


class SocketListener:
    """The acceptors for one endpoint, one for each address of its host name."""

    def __init__(
        self,
        endpoint: Endpoint,
        servers: Sequence[Acceptor | asyncio.Server],
        before_close: Callable[[], None] | None = None,
    ) -> None:
        """Args: before_close: called once before the sockets close, to remove the file of a Unix socket."""
        self.endpoint = endpoint
        self._servers = servers
        self._before_close = before_close
        self._closed = asyncio.Event()

    def close(self) -> None:
        """Stop accepting. Existing links stay open."""
        if self._closed.is_set():
            return
        self._closed.set()
        if self._before_close is not None:
            self._before_close()
        for server in self._servers:
            server.close()

    async def wait_closed(self) -> None:
        """Wait until `close` was called and the address is free."""
        # Not Server.wait_closed(), which from Python 3.12 on also waits for all links.
        await self._closed.wait()
        await asyncio.sleep(0)  # uvloop frees the descriptor in its next iteration
