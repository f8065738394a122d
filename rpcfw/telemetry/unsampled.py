"""Passes unsampled traces on at almost no cost: their traceparent is copied as bytes, without decoding it."""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import contextlib
import contextvars
import random
import re
from collections.abc import Callable

from opentelemetry.context import Context, attach, get_current
from opentelemetry.trace import (
    NonRecordingSpan,
    SpanContext,
    TraceFlags,
    set_span_in_context,
)

from rpcfw._core.metadata import pack_metadata, unpack_metadata

_VALUE_BYTES = 55
HEAD = b"\xabtraceparent\xd9" + bytes([_VALUE_BYTES])
"""The beginning of a traceparent entry (version 00) in packed metadata, which are a msgpack map."""
_ENTRY_BYTES = len(HEAD) + _VALUE_BYTES
_TRACEPARENT = re.compile(re.escape(HEAD) + rb"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})")
_SAMPLED = frozenset(b"13579bdf")
"""The last digit of the flags of a sampled trace."""
SPAN_KEY = next(iter(set_span_in_context(NonRecordingSpan(SpanContext(0, 0, False)), Context())))
"""The key of the span in a context of OpenTelemetry."""


def _find_variable() -> contextvars.ContextVar[Context] | None:
    """The context variable in which OpenTelemetry keeps its current context.

    Its own functions need three calls to get to it.
    """
    mark = Context()
    attach(mark)
    found = [variable for variable, value in contextvars.copy_context().items() if value is mark]
    if len(found) == 1:
        with contextlib.suppress(LookupError):  # only if it has a default
            contextvars.Context().run(found[0].get)
            return found[0]
    return None


VARIABLE = contextvars.Context().run(_find_variable)
current_context: Callable[[], Context] = get_current if VARIABLE is None else VARIABLE.get
enter_context: Callable[[Context], object] = attach if VARIABLE is None else VARIABLE.set


class UnsampledSpan(NonRecordingSpan):
    """Stands for the caller's unsampled span, or for one that was never made.

    Attributes:
        packed: packed metadata that contain only its traceparent.
    """

    def __init__(self, packed: bytes) -> None:
        self.packed = packed

    def get_span_context(self) -> SpanContext:
        """Its IDs, which are only parsed when a program needs them."""
        _, trace_id, span_id, _ = self.packed[-_VALUE_BYTES:].split(b"-")
        return SpanContext(int(trace_id, 16), int(span_id, 16), is_remote=True)

    def __repr__(self) -> str:
        return f"UnsampledSpan({self.packed[-_VALUE_BYTES:].decode()})"


def packed_from(span: SpanContext, flags: int) -> bytes:
    """The packed metadata with the traceparent of a span, in the format of W3C."""
    return b"\x81%b00-%032x-%016x-%02x" % (HEAD, span.trace_id, span.span_id, flags)


def unsampled_root(rng: random.Random) -> bytes:
    """The packed metadata of a new, unsampled trace."""
    return b"\x81%b00-%032x-%016x-00" % (HEAD, rng.getrandbits(128) | 1, rng.getrandbits(64) | 1)


def unsampled_in(metadata: bytes) -> bytes | None:
    """The traceparent part of packed metadata, if the trace is unsampled and has no tracestate or baggage."""
    at = metadata.find(HEAD)
    if at < 0 or len(metadata) < at + _ENTRY_BYTES or metadata[at + _ENTRY_BYTES - 1] in _SAMPLED:
        return None
    if len(metadata) == _ENTRY_BYTES + 1:
        return metadata
    if b"baggage" in metadata or b"tracestate" in metadata:
        return None
    return b"\x81" + metadata[at : at + _ENTRY_BYTES]


def sampled_in(metadata: bytes) -> SpanContext | None:
    """The caller's span in packed metadata, if its trace is sampled and has no tracestate or baggage."""
    found = _TRACEPARENT.search(metadata)
    if found is None or (
        len(metadata) != _ENTRY_BYTES + 1 and (b"baggage" in metadata or b"tracestate" in metadata)
    ):
        return None
    trace_id, span_id, flags = found.groups()
    span = SpanContext(int(trace_id, 16), int(span_id, 16), True, TraceFlags(int(flags, 16)))
    return span if span.is_valid and span.trace_flags & TraceFlags.SAMPLED else None


def joined(metadata: bytes, told: bytes) -> bytes:
    """Add the result of `packed_from` or `unsampled_root` to metadata, unless they have a trace already."""
    if HEAD in metadata:
        return metadata
    if 0x80 <= metadata[0] < 0x8F:  # the first byte of a map with up to 14 entries has their number
        return bytes((metadata[0] + 1,)) + metadata[1:] + told[1:]
    return pack_metadata({**unpack_metadata(metadata), **unpack_metadata(told)})
