"""The trace that a call belongs to, for logs: from OpenTelemetry if it is used, otherwise from the call's metadata."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping

from rpcfw._core.metadata import unpack_metadata
from rpcfw.errors import RpcError

_TRACEPARENT = re.compile(
    r"(?!ff)(?P<version>[0-9a-f]{2})-(?!0{32})(?P<trace>[0-9a-f]{32})-(?!0{16})(?P<span>[0-9a-f]{16})"
    r"-[0-9a-f]{2}(?P<rest>-.*)?"
)
"""The traceparent of W3C Trace Context. Only versions after 00 may have further fields."""


def trace_of(metadata: bytes) -> Mapping[str, str]:
    """``trace_id`` and ``span_id`` of the current span, or else of the caller's; empty without a trace.

    Args:
        metadata: the call's packed metadata.
    """
    trace = sys.modules.get("opentelemetry.trace")
    if trace is not None:
        span = trace.get_current_span().get_span_context()
        if span.is_valid:
            return {"trace_id": f"{span.trace_id:032x}", "span_id": f"{span.span_id:016x}"}
    try:
        value = unpack_metadata(metadata).get("traceparent") if b"traceparent" in metadata else None
    except RpcError:  # malformed metadata
        return {}
    found = _TRACEPARENT.fullmatch(value.strip(" \t")) if isinstance(value, str) else None
    if found is None or (found["version"] == "00" and found["rest"]):
        return {}
    return {"trace_id": found["trace"], "span_id": found["span"]}
