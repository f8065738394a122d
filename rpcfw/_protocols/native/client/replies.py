"""Handles replies that are more than a simple result, such as errors and replies with metadata."""

# Multipart bodies and the end of a stream are handled here too. `pending_calls` decodes ordinary unary results.

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from rpcfw._core.call import Call
from rpcfw._core.interface.refusals import label
from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.references import TooManyReferences
from rpcfw._protocols.native.client.drifted import DriftedCodec
from rpcfw._protocols.native.failures import unpack_failure
from rpcfw._protocols.native.session import Session
from rpcfw._protocols.native.wire.frames import (
    ERROR,
    METADATA,
    PARTED,
    REFUSED,
    UNALLOCATED,
    UNKEPT,
    split_metadata,
)
from rpcfw.errors import Code, Origin, RpcError

_NO_MEMORY = "the client host is out of memory"

Pending = tuple["asyncio.Future[Any]", MethodCodec, Call]
"""A call in progress. Its future receives the outcome, or None if the result is a stream."""


class ReplySource(Protocol):
    """The connection attributes needed to decode a reply: the server's address and the session."""

    peer: str
    session: Session


def settle(pending: Pending, flags: int, body: bytes | memoryview, connection: ReplySource) -> None:
    """Set the result or exception of a call's future from the server's reply."""
    # A reply holds a result, an error or the end of a stream, and may also carry metadata. If the metadata exceeds
    # `max_metadata_bytes`, it is not decoded and the call fails.
    future, codec, call = pending
    session = connection.session
    if flags & UNKEPT:
        what = _NO_MEMORY if body == UNALLOCATED else "increase max_memory_bytes on the client"
        message = f"{codec.path}: not enough memory for the reply: {what}"
        future.set_exception(RpcError(Code.RESOURCE_EXHAUSTED, message, executed=True))
        return
    if flags & METADATA:
        try:
            metadata, body = split_metadata(body, session.settings.max_metadata_bytes)
            if call.reply_metadata is not None:
                call.reply_metadata.update(unpack_metadata(metadata))
        except RpcError as error:
            message = f"{codec.path}: failed to decode the reply metadata: {error.message}"
            future.set_exception(RpcError(Code.INTERNAL, message, origin=Origin.CONNECTION, executed=True))
            return
    if call.traffic is not None:
        head = len(session.head) if flags & PARTED else 0
        call.traffic.reply(connection.peer, 0 if flags & ERROR else head + len(body))
    if flags & ERROR:
        failure = unpack_failure(codec, body, refused=bool(flags & REFUSED))
        future.set_exception(codec.explained(failure) if isinstance(codec, DriftedCodec) else failure)
    elif codec.items_out is not None:
        future.set_result(None)
    else:
        try:
            if flags & PARTED:
                future.set_result(codec.result.decode_parts(session.head, memoryview(body)))
            else:
                future.set_result(codec.decode_result(body))
        except MemoryError:
            message = f"{codec.path}: not enough memory for the reply: {_NO_MEMORY}"
            future.set_exception(RpcError(Code.RESOURCE_EXHAUSTED, message, executed=True))
        except Exception as error:
            future.set_exception(unreadable(codec, error, session.head + body))


def unreadable(codec: MethodCodec, error: Exception, body: bytes | memoryview) -> RpcError:
    """Return the error for a result that cannot be decoded."""
    if isinstance(error, TooManyReferences):
        return RpcError(error.code, f"{codec.path}: {error.message}", executed=True)
    problem = codec.result.decoding_error(error, body)
    message = (
        f"{codec.path}: the reply does not match the declared type {label(codec.spec.result)}: {problem}"
    )
    return RpcError(Code.INTERNAL, message, origin=Origin.CONNECTION, executed=True)
