"""Applies and records a handler's changes to the status and headers of its response.

The idempotency cache answers a repeated call without running its handler. Such a *replay* must have the same status and
headers, so the changes are stored with the result. A `context` is the `ServerContext` of a call, whose methods depend
on the protocol.
"""

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Literal

from rpcfw._core.call import hooks_of
from rpcfw._core.checks.capabilities import provides
from rpcfw._core.metadata import (
    MetadataPairs,
    SuccessOnly,
    as_mapping,
    merge_headers,
    pack_metadata,
    parts_of,
    repeated,
)
from rpcfw.errors import Code, RpcError

Part = Literal["headers", "trailers"]
ResponseChange = tuple[int | Part | None, Sequence[tuple[str, Any]]]
"""One change to a response, in one of two forms.

`rpcfw.http.set_response` produces ``(status, headers)``, where the status may be None. A grpcio servicer produces
``("headers", metadata)`` or ``("trailers", metadata)``.
"""
response_log: ContextVar[tuple[object, list[ResponseChange]]] = ContextVar("rpcfw_response_log")
"""The `ServerContext` of a call that may be replayed, and the changes to its response."""
replay_guards: ContextVar[tuple[object, Any]] = ContextVar("rpcfw_replay_guards", default=(None, None))
"""The `ServerContext` of a call, and an async function that runs the call's guards.

A replay skips the handler, and with it the guards. So `_server/served_methods.py` provides this function, which
`IdempotencyCache` calls before it applies the stored changes.
"""


class ResponseContext:
    """A context that handles a status and headers itself. Other contexts send the headers as reply metadata."""

    __slots__ = ()

    def _set_response(self, status: int | None, headers: Sequence[tuple[str, str]]) -> None:
        """Add headers to the response, and set its status unless that is None."""
        raise NotImplementedError


def record_change(context: Any, change: ResponseChange) -> None:
    """Change a call's response, and record the change if the call may be replayed."""
    change_response(context, *change)
    logged_context, changes = response_log.get((None, None))
    if changes is not None and logged_context is context:
        changes.append(change)


def change_response(
    context: Any, status_or_part: int | Part | None, pairs: Sequence[tuple[str, Any]]
) -> None:
    """Apply a `ResponseChange`, as far as the protocol of the context supports it."""
    if isinstance(status_or_part, str):
        add_metadata_pairs(context, status_or_part, pairs)
        return
    status, headers = status_or_part, pairs
    # The contexts of HTTP, gRPC and MCP calls and of replicated commands handle the change themselves.
    # `isinstance` is faster, and `provides` also accepts a mock.
    if isinstance(context, ResponseContext) or provides(context, ResponseContext):
        context._set_response(status, headers)
        return
    earlier = hooks_of(context)._earlier_reply_metadata()
    # This protocol has no status or headers, so the headers become reply metadata.
    joined: dict[str, str] = {}
    same_names = [(name, earlier[name]) for name in dict(headers) if name in earlier]
    for name, value in merge_headers(same_names, headers):
        joined[name] = SuccessOnly(f"{joined[name]}, {value}" if name in joined else value)
    try:
        context.set_reply_metadata(joined)
    except RpcError as error:
        if error.code is not Code.FAILED_PRECONDITION:  # the protocol has no reply metadata
            raise


def add_metadata_pairs(context: Any, part: Part, pairs: MetadataPairs) -> None:
    """Send gRPC headers or add trailers. Other protocols add reply metadata, and keep the earlier values of a name."""
    hooks = hooks_of(context)
    if hooks._send_grpc_metadata(pairs, in_headers=part == "headers"):
        return
    added = as_mapping(pairs)
    earlier = hooks._earlier_reply_metadata()
    for name in added.keys() & earlier.keys():
        added[name] = repeated([*parts_of(earlier[name]), *parts_of(added[name])], added[name])
    pack_metadata(added)  # validates the keys and values
    with hooks._keeping_headers():
        context.set_reply_metadata(added)
