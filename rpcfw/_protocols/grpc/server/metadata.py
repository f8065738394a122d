"""Functions for handlers that need gRPC's repeated metadata, or its distinction between headers and trailers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rpcfw._core.call import current_call, set_reply_metadata
from rpcfw._core.metadata import Metadata
from rpcfw._protocols.grpc.http2.server import Http2Exchange
from rpcfw._protocols.grpc.server.calls import GrpcCall, Pairs
from rpcfw._protocols.http.headers import decode_binary


def metadata_values(name: str) -> list[str | bytes]:
    """Return each value that the caller sent for a metadata key, in order.

    `rpcfw.current_call().metadata` joins repeated text values with commas, and keeps only the last binary value.

    Raises:
        LookupError: Called outside a handler.
    """
    call = current_call()
    exchange = getattr(call.server_context, "exchange", None)
    if exchange is None or name not in exchange.headers:
        return [call.metadata[name]] if name in call.metadata else []
    if name.endswith("-bin"):
        return [decode_binary(name, part) for part in exchange.headers[name].split(",")]
    if not isinstance(exchange, Http2Exchange):
        return [exchange.headers[name]]
    return [value.decode(errors="replace") for key, value in exchange.raw_headers if key == name.encode()]


def send_headers(metadata: Metadata | Pairs = ()) -> None:
    """Send the response headers of a gRPC call now, before its first message.

    For a call over another protocol, this is the same as `rpcfw.set_reply_metadata`.

    Args:
        metadata: A mapping, or a list of pairs in which a name can be repeated.

    Raises:
        LookupError: Called outside a handler.
        RpcError: The headers have already been sent, or a name is invalid.
    """
    context = current_call().server_context
    if isinstance(context, GrpcCall):
        context.send_headers(_pairs(metadata))
    else:
        set_reply_metadata(_joined(metadata))


def add_trailers(metadata: Metadata | Pairs) -> None:
    """Add trailers to the response of a gRPC call. Unlike in `rpcfw.set_reply_metadata`, a name can be repeated.

    Raises:
        LookupError: Called outside a handler.
        RpcError: A name is invalid.
    """
    context = current_call().server_context
    if isinstance(context, GrpcCall):
        context.add_trailers(_pairs(metadata))
    else:
        set_reply_metadata(_joined(metadata))


def _pairs(metadata: Metadata | Pairs) -> Pairs:
    given: Any = metadata
    pairs: Pairs = given.items() if isinstance(given, Mapping) else given
    return pairs


def _joined(metadata: Metadata | Pairs) -> Metadata:
    joined: dict[str, str | bytes] = {}
    for name, value in _pairs(metadata):
        earlier = joined.get(name)
        joined[name] = f"{earlier}, {value}" if isinstance(earlier, str) and isinstance(value, str) else value
    return joined
