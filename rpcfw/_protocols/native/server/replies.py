"""Replies other than small plain results: large ones, errors, those with metadata, and those given up half sent.

Small plain results are sent by `server_requests`.
"""

from __future__ import annotations

import asyncio

from rpcfw._core.codec import Encoded, size_of
from rpcfw._core.metadata import Metadata, pack_metadata
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw._protocols.native.failures import pack_told
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._protocols.native.session import Session
from rpcfw._protocols.native.streams import HELD_BYTES
from rpcfw._protocols.native.wire.frames import (
    END,
    ERROR,
    METADATA,
    REFUSED,
    REPLY,
    RESET,
    pack_error,
    with_metadata,
)
from rpcfw.errors import Code, RpcError


class ReplySender:
    """Sends the outcomes of a server's calls, other than small plain results.

    Args:
        session: carries the frames.
        dispatcher: knows how much memory there is.
    """

    def __init__(self, session: Session, dispatcher: Dispatcher) -> None:
        self._loop = asyncio.get_running_loop()
        self._session = session
        self._dispatcher = dispatcher

    def send(self, exchange: ServerExchange, body: Encoded) -> None:
        """Send a result. Raises RpcError when it is too large, or no memory is left for it."""
        if type(body) is bytes and len(body) < HELD_BYTES and exchange.reply_metadata is None:
            self._session.writer.send(REPLY, END, 0, exchange.stream, 0, body)
            return
        flags, writer = END, self._session.writer
        if exchange.reply_metadata:
            flags, head = flags | METADATA, _metadata_head(exchange.reply_metadata)
            body = head + body if isinstance(body, bytes) else [head, *body]
        size, limit = size_of(body), writer.limits.max_message_bytes
        if size > limit:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"{exchange.codec.path}: a result of {size:,} bytes is over the {limit:,} that the client "
                "accepts; return a stream, or raise max_message_bytes there",
            )
        self._session.budget.give(exchange.held)  # the request's; its handler has ended
        exchange.held = 0
        if size >= HELD_BYTES:
            self._dispatcher.hold(exchange, size)
        writer.send(REPLY, flags, 0, exchange.stream, 0, body)

    def send_failure(self, exchange: ServerExchange, error: Exception, *, refused: bool) -> None:
        """Tell the client why its call has failed.

        Args:
            exchange: the call.
            error: what it is told.
            refused: the handler was never reached: the call may be made again.
        """
        path, stream, writer = exchange.codec.path, exchange.stream, self._session.writer
        if exchange.silent:
            return
        body = pack_told(exchange.codec, error)
        # in the middle of a large item; the client would take a REPLY for the rest of it
        if writer.drop(stream):
            code = Code.DEADLINE_EXCEEDED if self._loop.time() >= exchange.deadline else Code.CANCELLED
            writer.send(RESET, 0, 0, stream, int(code), b"the handler was cancelled while it sent an item")
            return
        flags, limit = END | ERROR | (REFUSED if refused else 0), writer.limits.max_message_bytes
        if exchange.reply_metadata and len(body) <= limit:
            flags, body = flags | METADATA, _metadata_head(exchange.reply_metadata) + body
        if len(body) > limit:
            flags, message = (
                flags & ~METADATA,
                f"{path}: an error of {len(body):,} bytes is over the {limit:,} that the client accepts",
            )
            body = pack_error(RpcError(Code.RESOURCE_EXHAUSTED, message))
        writer.send(REPLY, flags, 0, stream, 0, body)

    async def until_sent(self, exchange: ServerExchange) -> None:
        """A large reply counts, with its memory, until it is out or given up."""
        writer, stream = self._session.writer, exchange.stream
        try:
            if writer.is_sending(stream):
                await writer.sent(stream)
            else:
                await writer.ready()
        except asyncio.CancelledError:
            if writer.is_sending(stream):  # else it would stay there without being counted
                writer.drop(stream)
                code = Code.DEADLINE_EXCEEDED if self._loop.time() >= exchange.deadline else Code.CANCELLED
                writer.send(RESET, 0, 0, stream, int(code), b"the reply could not be sent in time")
            raise


def _metadata_head(metadata: Metadata) -> bytes:
    return with_metadata(pack_metadata(metadata), b"")
