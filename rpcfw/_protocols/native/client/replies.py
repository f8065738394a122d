"""Replies other than plain results: the outcome that they give the waiting call.

Plain results are decoded by `pending_calls`.
"""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from rpcfw._core.call import Call
from rpcfw._core.interface.refusals import label
from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.method_codec import MethodCodec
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

_NO_MEMORY = "no memory: the system of this client has none for a message of its size"

Pending = tuple["asyncio.Future[Any]", MethodCodec, Call]
"""A call in progress: its future has the outcome, None where the result is a stream."""


class ReplySource(Protocol):
    """Where a reply comes from."""

    peer: str
    session: Session


def settle(pending: Pending, flags: int, body: bytes | memoryview, connection: ReplySource) -> None:
    """Give a call the outcome that a reply says: a result or an error, with metadata or without, or a stream's end.

    Metadata of more than the connection's `max_metadata_bytes` is not read, and the call fails.
    """
    future, codec, call = pending
    session = connection.session
    if flags & UNKEPT:
        what = _NO_MEMORY if body == UNALLOCATED else "no memory; raise max_memory_bytes of this client"
        message = f"{codec.path}: the reply found {what}"
        future.set_exception(RpcError(Code.RESOURCE_EXHAUSTED, message, executed=True))
        return
    if flags & METADATA:
        try:
            metadata, body = split_metadata(body, session.settings.max_metadata_bytes)
            if call.reply_metadata is not None:
                call.reply_metadata.update(unpack_metadata(metadata))
        except RpcError as error:
            message = f"{codec.path}: the metadata of the reply cannot be read: {error.message}"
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
            message = f"{codec.path}: the reply found {_NO_MEMORY}"
            future.set_exception(RpcError(Code.RESOURCE_EXHAUSTED, message, executed=True))
        except Exception as error:
            future.set_exception(unreadable(codec, error, session.head + body))


def unreadable(codec: MethodCodec, error: Exception, body: bytes | memoryview) -> RpcError:
    """The error of a call whose result cannot be decoded."""
    problem = codec.result.decoding_error(error, body)
    message = f"{codec.path}: the reply does not fit {label(codec.spec.result)}: {problem}"
    return RpcError(Code.INTERNAL, message, origin=Origin.CONNECTION, executed=True)
