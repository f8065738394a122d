"""The table of a server's methods, and one call in progress on a connection."""

# pyright: reportGeneralTypeIssues=false
# (it counts the fields of the base before those of ServerExchange, and msgspec after them, as they are given by name)

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Mapping, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any

from rpcfw._core.codec import MessageError, size_of
from rpcfw._core.metadata import Metadata, pack_metadata
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.speedups import choice
from rpcfw._protocols.dispatcher import ServedMethod, ServerContext
from rpcfw._protocols.dispatcher.result_error import no_stream_error, result_error
from rpcfw._protocols.native.streams import ItemReceiver, ItemSender
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw.errors import Code, RpcError

if TYPE_CHECKING:
    from rpcfw._protocols.native.server.requests import ServerRequests


@dataclasses.dataclass(frozen=True, slots=True)
class MethodTable:
    """The methods of a server by number, as the handshake says.

    Attributes:
        plain: those whose calls a connection opens itself, in few instructions.
        compiled: the same by number, for the compiled core; None for the others.
    """

    entries: Sequence[ServedMethod | None]
    hello: Hello
    plain: dict[int, ServedMethod] = dataclasses.field(init=False, default_factory=dict)
    compiled: list[Any] = dataclasses.field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self.plain.update(
            (number, entry)
            for number, entry in enumerate(self.entries)
            if entry is not None and entry.is_plain
        )
        if choice.compiled is not None:
            self.compiled.extend(map(self._compiled, self.entries))

    @staticmethod
    def _compiled(entry: ServedMethod | None) -> Any:
        if entry is None or not entry.is_plain:
            return None
        return choice.compiled.Method(
            entry, entry.decode_record, entry.function, entry.handler, entry.encode, entry.spec.path
        )


class ServerExchange(ServerContext, eq=False):
    """One call in progress on a connection, from its request to the end of its handler.

    Attributes:
        stream: its number.
        silent: the client wants no reply any more.
        context: of its handler, where the compiled core runs that and observers have been told of it.
    """

    connection: ServerRequests
    codec: MethodCodec
    stream: int
    silent: bool = False
    reply_metadata: dict[str, str | bytes] | None = None
    receiver: ItemReceiver | None = None
    sender: ItemSender | None = None
    context: Context | None = None

    @property
    def peer(self) -> str:
        """The caller's address."""
        return self.connection.session.peer_name

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The caller's verified certificate, if there is one."""
        return self.connection.session.peer_certificate

    def set_reply_metadata(self, metadata: Metadata) -> None:
        """Send these with the reply."""
        merged = {**(self.reply_metadata or {}), **metadata}
        size, limit = len(pack_metadata(merged)), self.connection.session.writer.limits.max_metadata_bytes
        if size > limit:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"reply metadata of {size:,} bytes is over the {limit:,} that the client accepts",
            )
        self.reply_metadata = merged

    def reply(self, method: ServedMethod, result: Any) -> Awaitable[None] | None:
        """Send what the handler returned."""
        if self.sender is not None:
            return self._send_items(self.sender, method, result)
        body = method.encoded(result)
        if self.observation is not None:
            self.observation.reply_bytes = size_of(body)
        if not self.silent:
            self.connection.replies.send(self, body)
        return None

    async def _send_items(self, sender: ItemSender, method: ServedMethod, result: Any) -> None:
        if not hasattr(result, "__aiter__"):
            raise no_stream_error(method.codec, method.written, result)
        try:
            await sender.send_all(result)
        except MessageError as error:
            raise result_error(method.codec, method.written, error) from None
        if not self.silent:
            self.connection.replies.send(self, b"")

    def fail(self, method: ServedMethod | None, error: Exception, *, refused: bool) -> None:
        """Send why the call has failed."""
        self.connection.replies.send_failure(self, error, refused=refused)

    async def until_sent(self) -> None:
        """Wait until a large reply is out or given up."""
        await self.connection.replies.until_sent(self)

    def finish(self) -> None:
        """Nothing of the call is left."""
        for end in (self.receiver, self.sender):
            if end is not None:
                end.traffic = None  # which may have an error, whose traceback has that end: a reference cycle
        self.connection.forget(self)
