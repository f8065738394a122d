"""Recognizes OpenTelemetry's default propagator and parent-based sampling, and reads and writes `traceparent`.

With these defaults, the result for an unsampled call is known without running the propagator and the sampler, which
cost more than the call. Anything that is not recognized here is left to OpenTelemetry.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import os
import re
import sys
from typing import Any

from opentelemetry import baggage, propagate, trace
from opentelemetry.context import Context
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.propagators.textmap import DefaultGetter, TextMapPropagator
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

from rpcfw._core.metadata import pack_metadata

UNSAMPLED_PARENT = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-0[02]")
"""The usual `traceparent` of an unsampled span."""
INHERITED_FLAGS: int = getattr(TraceFlags, "RANDOM_TRACE_ID", 0)
"""The flags that an unsampled span takes from its parent. Older releases of OpenTelemetry have none."""

_TRACEPARENT_CHARS = 55
_ENTRY_HEAD = pack_metadata({"traceparent": "0" * _TRACEPARENT_CHARS})[:-_TRACEPARENT_CHARS]
_DROPS_CHILDREN = (
    ",remoteParentSampled:AlwaysOnSampler,remoteParentNotSampled:AlwaysOffSampler"
    ",localParentSampled:AlwaysOnSampler,localParentNotSampled:AlwaysOffSampler}"
)


def traceparent_entry(trace_id: int, span_id: int, flags: int) -> bytes:
    """Return the encoded metadata for an unsampled span, or ``b""`` if an ID is zero."""
    if not trace_id or not span_id:
        return b""
    text = f"00-{trace_id.to_bytes(16).hex()}-{span_id.to_bytes(8).hex()}-{'02' if flags else '00'}"
    return _ENTRY_HEAD + text.encode()


class UnsampledSpan(NonRecordingSpan):
    """A span in the trace of an unsampled `traceparent`. Its context is built on demand, as most handlers never ask."""

    _built: SpanContext | None = None

    def __init__(self, traceparent: str, span_id: int) -> None:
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
    """Return whether a tracer only generates a span ID for the child of an unsampled span."""
    sdk = sys.modules.get("opentelemetry.sdk.trace")
    return (
        sdk is not None
        and type(tracer) is sdk.Tracer
        and type(tracer.sampler) in (sdk.sampling.ParentBased, sdk.sampling.ParentBasedTraceIdRatio)
        and tracer.sampler.get_description().endswith(_DROPS_CHILDREN)
        and not os.environ.get("OTEL_PYTHON_SDK_INTERNAL_METRICS_ENABLED")  # these count dropped spans
    )


class _RecordingGetter(DefaultGetter):
    def __init__(self) -> None:
        self.read: list[str] = []

    def get(self, carrier: Any, key: str) -> Any:
        self.read.append(key)
        return super().get(carrier, key)

    def keys(self, carrier: Any) -> Any:
        self.read += carrier
        return super().keys(carrier)


def is_default(propagator: TextMapPropagator) -> bool:
    """Return whether a propagator reads and writes W3C Trace Context and Baggage, and nothing else."""
    # A composite propagator does not expose its members, so this tests its behaviour.
    sent = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-00", "tracestate": "a=1", "baggage": "b=2"}
    getter, written = _RecordingGetter(), dict[str, str]()
    try:
        if type(propagator) is not CompositePropagator or propagator.fields != set(sent):
            return False
        context = propagator.extract(sent, Context(), getter)
        propagator.inject(written, context)
    except Exception:
        return False
    expected = baggage.set_baggage(
        "b", "2", trace.set_span_in_context(trace.get_current_span(context), Context())
    )
    return getter.read == list(sent) and context == expected and written == sent


_initial = propagate.get_global_textmap()
_is_configured = os.environ.get("OTEL_PROPAGATORS", "") not in ("", "tracecontext,baggage")
DEFAULT_PROPAGATOR = _initial if not _is_configured and is_default(_initial) else None
"""The global propagator at the time of import, if it is the default. Any propagator that is set later is always run."""
