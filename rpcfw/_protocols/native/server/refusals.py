"""The errors with which a server's connection refuses requests before their handlers run."""

from __future__ import annotations

from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.method_codec import MethodCodec
from rpcfw._protocols.native.wire.frames import BY_NAME, METHOD_NAME
from rpcfw.errors import Code, RpcError


def too_many_calls(limit: int) -> RpcError:
    """The client has as many calls in progress as it may."""
    message = (
        f"{limit:,} calls are open on this connection, which is its limit; try again later or another server"
    )
    return RpcError(Code.RESOURCE_EXHAUSTED, message, executed=False)


def out_of_memory() -> RpcError:
    """The system has no memory for the request."""
    message = "the system has no memory for a message of this size; try again later or another server"
    return RpcError(Code.RESOURCE_EXHAUSTED, message, executed=False)


def undecodable(codec: MethodCodec, error: Exception, body: bytes | memoryview) -> RpcError:
    """The arguments are not what the method takes."""
    problem = codec.arguments.decoding_error(error, body)
    return RpcError(Code.INVALID_ARGUMENT, f"{codec.path}: {problem}", executed=False)


def asked_name(method: int, metadata: bytes) -> str:
    """What a request calls a method that is not there: its name, or the number that none has."""
    return str(unpack_metadata(metadata).get(METHOD_NAME, "")) if method == BY_NAME else f"number {method}"
