"""Recognizes OpenTelemetry's default propagator and parent-based sampling, and reads and writes `traceparent`.

With these defaults, the result for an unsampled call is known without running the propagator and the sampler, which
cost more than the call. Anything that is not recognized here is left to OpenTelemetry.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false

import os
import re
import sys
from typing import Any

from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from rpcfw._core.metadata import pack_metadata

# The fields are the version, a nonzero trace ID, a nonzero span ID and the flags (1: sampled, 2: random trace ID).
UNSAMPLED_PARENT = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-0[02]")
"""The usual `traceparent` of an unsampled span."""
INHERITED_FLAGS: int = TraceFlags.RANDOM_TRACE_ID
"""The flags that an unsampled span takes from its parent."""

_TRACEPARENT_CHARS = 55
_ENTRY_HEAD = pack_metadata({"traceparent": "0" * _TRACEPARENT_CHARS})[:-_TRACEPARENT_CHARS]
"""The encoded metadata up to the value of `traceparent`. It is constant, because that value has a fixed length."""
_DEFAULT_MEMBERS = [TraceContextTextMapPropagator, W3CBaggagePropagator]
"""The classes of the propagators that OpenTelemetry's default propagator combines."""


def traceparent_entry(trace_id: int, span_id: int, flags: int) -> bytes:
    """Return the encoded metadata for an unsampled span, or ``b""`` if an ID is zero."""
    if not trace_id or not span_id:
        return b""
    # Callers pass no flags other than `INHERITED_FLAGS`, so the only nonzero value is 2 (random trace ID).
    text = f"00-{trace_id.to_bytes(16).hex()}-{span_id.to_bytes(8).hex()}-{'02' if flags else '00'}"
    return _ENTRY_HEAD + text.encode()


class UnsampledSpan(NonRecordingSpan):
    """A span in the trace of an unsampled `traceparent`. Its context is built on demand, as most handlers never ask."""

    _built: SpanContext | None = None

    def __init__(self, traceparent: str, span_id: int) -> None:
        # The base initializer is skipped, because it requires a `SpanContext`.
        self._traceparent = traceparent
        self._span_id = span_id

    def __repr__(self) -> str:
        return f"NonRecordingSpan({self.get_span_context()!r})"

    def get_span_context(self) -> SpanContext:
        """Return the IDs and flags of the span."""
        if self._built is None:
            _, trace_id, _, flags = self._traceparent.split("-")
            inherited = TraceFlags(int(flags, 16) & INHERITED_FLAGS)
            self._built = SpanContext(int(trace_id, 16), self._span_id, False, inherited)
        return self._built


def follows_parent(tracer: Any) -> bool:
    """Return whether a tracer is known to do nothing for the child of an unsampled span except generate its ID."""
    sdk = sys.modules.get("opentelemetry.sdk.trace")
    if sdk is None or type(tracer) is not sdk.Tracer:
        return False
    sampling = sdk.sampling
    sampler = tracer.sampler
    # The samplers inside any other `ParentBased` are private.
    is_known = type(sampler) is sampling.ParentBasedTraceIdRatio or any(
        sampler is each for each in (sampling.DEFAULT_ON, sampling.DEFAULT_OFF)
    )
    # With this setting, the SDK's own metrics count unsampled spans too, so the tracer must see them.
    counts_dropped_spans = os.environ.get("OTEL_PYTHON_SDK_INTERNAL_METRICS_ENABLED")
    return is_known and not counts_dropped_spans


def w3c_propagator(propagator: TextMapPropagator) -> TextMapPropagator | None:
    """Return a propagator if it only handles W3C Trace Context and perhaps Baggage, and None otherwise."""
    # `tracing.py` only takes its shortcuts while the propagator in use is the object returned here.
    if type(propagator) is CompositePropagator:
        members = getattr(propagator, "_propagators", ())  # OpenTelemetry has no API to list them
        return propagator if [type(each) for each in members] == _DEFAULT_MEMBERS else None
    return propagator if type(propagator) is TraceContextTextMapPropagator else None
