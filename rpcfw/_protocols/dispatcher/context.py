"""The server's side of one call in progress, for the protocol that received it."""

from __future__ import annotations

import math
from asyncio import Task
from collections.abc import Awaitable, Mapping
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from rpcfw._core.metadata import Metadata
from rpcfw._core.observers.observation import Observation
from rpcfw._core.principal import NOBODY, Principal
from rpcfw.errors import Code, RpcError

if TYPE_CHECKING:
    from rpcfw._protocols.dispatcher.methods import ServedMethod


class ServerContext(msgspec.Struct, kw_only=True, eq=False):
    """One call in progress. A protocol derives its own from this, and says how the outcome is sent.

        class Answer(rpcfw.ServerContext):
            writer: asyncio.StreamWriter

            async def reply(self, method, result): ...
            def fail(self, method, error, *, refused): ...

    Handlers see it as ``rpcfw.current_call().server_context``. The dispatcher keeps what follows `principal`.

    Attributes:
        request_bytes: the size of its arguments, for observers; set by the protocol.
        principal: who is logged in; set by the middleware that finds out.
        deadline: by the loop's clock.
        task: runs the handler; False before it has been started, None once it has ended.
        held: bytes taken from the memory budget for this call.
        cancelled: the handler has been cancelled, which is done once.
        begun: the handler was reached; noted where middleware stands before it.
        orphaned: the link to the caller broke; it may come again with the same key.
        observation: the call as observers see it.
        log_id: names the call in an access log, once somebody has asked for it.
    """

    request_bytes: int = 0
    principal: Principal = NOBODY
    deadline: float = math.inf
    task: Task[None] | Literal[False] | None = False
    held: int = 0
    cancelled: bool = False
    begun: bool = False
    orphaned: bool = False
    observation: Observation | None = None
    log_id: str = ""

    @property
    def ended(self) -> bool:
        """Whether the handler has ended."""
        return self.task is None

    @property
    def peer(self) -> str:
        """The caller's address, for logs; with mutual TLS also the subject of its certificate."""
        return ""

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The caller's certificate as `ssl.SSLSocket.getpeercert` has it, if one was verified; else empty."""
        return {}

    def set_reply_metadata(self, metadata: Metadata) -> None:
        """Send these with the reply. Raises RpcError where the protocol cannot."""
        raise RpcError(Code.FAILED_PRECONDITION, "this protocol sends no metadata with a reply")

    def reply(self, method: ServedMethod, result: Any, /) -> Awaitable[None] | None:
        """Send what the handler returned: a value, or an async iterator where the method streams, to be read here.

        It runs in the handler's task and counts as part of the call. It may be a coroutine function, or a plain one
        that returns None when all is sent. `fail` is called with what it raises.
        """
        raise NotImplementedError

    def fail(self, method: ServedMethod | None, error: Exception, /, *, refused: bool) -> None:
        """Send why the call has failed.

        Args:
            method: None where there is none of the name that was asked for.
            error: an `RpcError`, or one of the errors that the method declares.
            refused: the handler has surely not run, so that the call may be made again.
        """
        raise NotImplementedError

    def sent(self, size: int, items: int = 0) -> None:
        """Tell observers that `size` bytes of the reply have been sent, with `items` items of its stream."""
        if self.observation is not None and items:
            self.observation.items(items, size, is_sent=True)
        elif self.observation is not None:
            self.observation.reply_bytes += size

    async def until_sent(self) -> None:
        """Wait until a large reply is out, which counts against the memory budget until then."""

    def finish(self) -> None:
        """The handler has ended, or never began, and nothing of the call is left."""
