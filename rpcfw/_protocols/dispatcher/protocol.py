"""What a protocol has to implement so that a server can start and end it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from rpcfw._protocols.dispatcher.dispatcher import Dispatcher


class ServerProtocol(Protocol):
    """Another way to a server's methods, beside its own endpoints: ``rpcfw.serve(Shop(), protocols=[Http(8080)])``.

    The server starts, drains and closes it with its own. One object belongs to one server.
    """

    @property
    def endpoints(self) -> Sequence[str]:
        """Where it listens, as URLs, with the actual ports once it has started."""
        ...

    async def start(self, dispatcher: Dispatcher, /) -> None:
        """Listen, and give calls to the dispatcher. What this raises, `Server.start` raises; `close` follows."""

    async def drain(self) -> None:
        """Listen no more, and ask clients to make their next calls elsewhere.

        The server waits for this, and then for the calls in progress. It cancels either when its grace is over.
        """

    async def close(self) -> None:
        """Close the links. No call is in progress any more. Also called after a failed start."""
