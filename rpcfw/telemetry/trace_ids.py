"""Finds a call's trace IDs for logging, from OpenTelemetry if it is in use or otherwise from the metadata."""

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
"""The W3C Trace Context `traceparent` format. Only versions after 00 may have additional fields."""


def trace_of(metadata: bytes) -> Mapping[str, str]:
    """Return the `trace_id` and `span_id` of the current span, falling back to the caller's span.

    The result is empty if there is no trace.

    Args:
        metadata: The packed metadata of the call.
    """
    trace = sys.modules.get("opentelemetry.trace")
    if trace is not None:
        span = trace.get_current_span().get_span_context()
        if span.is_valid:
            return {"trace_id": f"{span.trace_id:032x}", "span_id": f"{span.span_id:016x}"}
    try:
        value = unpack_metadata(metadata).get("traceparent") if metadata.find(b"traceparent") >= 0 else None
    except RpcError:  # malformed metadata
        return {}
    found = _TRACEPARENT.fullmatch(value.strip(" \t")) if isinstance(value, str) else None
    if found is None or (found["version"] == "00" and found["rest"]):
        return {}
    return {"trace_id": found["trace"], "span_id": found["span"]}
