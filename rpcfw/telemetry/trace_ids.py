"""The trace that a call belongs to, for logs: from OpenTelemetry if it is used, otherwise from the call's metadata."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping

_TOLD = re.compile(rb"\xabtraceparent\xd9[\x37-\x7f][0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}")
"""W3C's traceparent in packed metadata, which are a msgpack map."""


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
    told = _TOLD.search(metadata) if metadata else None
    return {"trace_id": told[1].decode(), "span_id": told[2].decode()} if told is not None else {}
