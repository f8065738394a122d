"""Functions for handlers that need gRPC's repeated metadata, or its distinction between headers and trailers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rpcfw._core.call import current_call, set_reply_metadata
from rpcfw._core.call import metadata_values as metadata_values  # noqa: PLC0414  # released in this module
from rpcfw._core.metadata import Metadata, as_mapping, parts_of, repeated
from rpcfw._protocols.grpc.server.calls import GrpcCall, Pairs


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
        _add(context, metadata)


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
        _add(context, metadata)


def _pairs(metadata: Metadata | Pairs) -> Pairs:
    given: Any = as_mapping(metadata) if isinstance(metadata, Mapping) else metadata
    pairs: Pairs = given.items() if isinstance(given, Mapping) else given
    return pairs


def _add(context: Any, metadata: Metadata | Pairs) -> None:
    """Add reply metadata over another protocol, keeping the earlier values of each name."""
    added, earlier = as_mapping([*_pairs(metadata)]), getattr(context, "reply_metadata", None) or {}
    for name in added.keys() & earlier.keys():
        added[name] = repeated([*parts_of(earlier[name]), *parts_of(added[name])], added[name])
    before = {name: getattr(context, name, ()) for name in ("reply_headers", "error_headers")}
    set_reply_metadata(added)
    for name, headers in before.items():  # HTTP has replaced the headers of the same names
        if lost := [
            pair for pair in headers if pair not in getattr(context, name) and pair[0] != "content-type"
        ]:
            setattr(context, name, [*lost, *getattr(context, name)])
