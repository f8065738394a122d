"""The interface for serving RPC methods over an additional protocol, such as HTTP."""

from collections.abc import Sequence
from typing import Protocol

from rpcfw._protocols.dispatcher.dispatcher import Dispatcher


class ServerProtocol(Protocol):
    """An additional protocol that exposes a server's methods, such as HTTP.

    The server starts, drains and closes the protocol together with its own listeners. Use each instance with only one
    server.

    Example:
        ```python
        server = rpcfw.serve(Shop(), protocols=[MyHttpProtocol(port=8080)])
        ```
    """

    @property
    def endpoints(self) -> Sequence[str]:
        """The URLs that the protocol listens on. After `start` returns, the URLs contain the actual port numbers."""
        ...

    async def start(self, dispatcher: Dispatcher, /) -> None:
        """Start listening and pass calls to the dispatcher.

        If this raises, the server calls `close` and the exception propagates from `Server.start`.
        """

    async def drain(self) -> None:
        """Begin a graceful shutdown: stop accepting connections, and ask clients to send new calls to another server.

        The server waits for this method and then for the calls in progress. When the grace period ends, the server
        cancels this method and the remaining calls.
        """

    async def close(self) -> None:
        """Close all connections. Called once no calls are in progress, and also after a failed start."""
