"""Encodes exceptions as error replies and decodes them. `dispatcher` decides which details a caller receives.

A declared error is sent as its name and fields, and the caller raises it with its original type.
"""

from __future__ import annotations

import msgpack
import msgspec

import rpcfw._protocols.dispatcher  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._core.codec import MessageError
from rpcfw._core.method_codec import MethodCodec
from rpcfw._protocols.dispatcher.outcomes import caller_error, unreadable_exception, unsendable
from rpcfw._protocols.native.wire.frames import pack_error, unpack_error
from rpcfw.errors import REDIRECT_TO, Code, Origin, Redirect, RpcError, error_info


class _DeclaredReply(msgspec.Struct):
    """The entries of an error reply that describe a declared error."""

    declared: str = ""
    fields: bytes = b""


def pack_failure(codec: MethodCodec, error: BaseException, *, dev: bool) -> bytes:
    """Encode a handler's exception as an error reply, which a pool process returns to its server. Never raises."""
    return pack_caller_error(codec, caller_error(codec, error, dev=dev))


def pack_caller_error(codec: MethodCodec, error: Exception) -> bytes:
    """Return the body of the error reply for an `RpcError` or an error that the method declares."""
    name = type(error).__name__
    try:
        if isinstance(error, RpcError):
            return pack_error(error)
        fields = codec.errors[name].encode(error)
        code = error_info(type(error)).code
        known = {
            "code": int(code),
            "message": f"{name}: {codec.errors[name].text(error)}",
            "declared": name,
            "fields": fields,
        }
        return bytes(msgpack.packb(known))
    except MessageError as problem:
        return pack_error(unsendable(codec, error, problem))
    except Exception as problem:
        return pack_error(unreadable_exception(codec, error, problem))


def unpack_failure(codec: MethodCodec, body: bytes | memoryview, *, refused: bool) -> Exception:
    """Decode an error reply into the declared error type or an `RpcError`."""
    name, fields = _declared(body)
    declared = codec.errors.get(name)
    if declared is not None:
        try:
            return declared.decode(fields)
        except MessageError as problem:
            message = f"{codec.path}: failed to decode the {name} error sent by the server: {problem}"
            return RpcError(Code.INTERNAL, message, origin=Origin.CONNECTION, executed=True)
    error = unpack_error(body)
    # The REFUSED flag describes this call. The body's `executed` may describe a nested call that the handler made.
    error.executed = not refused
    if REDIRECT_TO in error.details:
        redirect = Redirect(message=error.message)
        # Keep the code, details and other attributes as they were received.
        redirect.__dict__.update(error.__dict__)
        return redirect
    return error


def _declared(body: bytes | memoryview) -> tuple[str, bytes]:
    try:
        reply = msgspec.msgpack.decode(body, type=_DeclaredReply)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return "", b""
    return reply.declared, reply.fields
