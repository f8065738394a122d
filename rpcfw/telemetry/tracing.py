"""`Tracing` makes OpenTelemetry spans: for each call of a client, each retry and hedge, and each call a server handles.

It only needs OpenTelemetry's API; the program sets up an SDK that exports the spans. The program's propagator writes
the context into the metadata, by default as W3C's traceparent, tracestate and baggage. Most calls are not sampled, so
`skip` makes these fast (`unsampled`).
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import copy
import math
import re
import sys
from typing import Any

import msgspec
from opentelemetry import propagate, trace
from opentelemetry.context import Context
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.trace import (
    NonRecordingSpan,
    Span,
    SpanKind,
    Status,
    StatusCode,
    TraceFlags,
    Tracer,
    TracerProvider,
)

from rpcfw._client.client import Client
from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.metadata import pack_metadata
from rpcfw._core.observers.observer import ObservedCall, Observer, Side
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.speedups import SkippedCalls
from rpcfw.errors import Code, RpcError
from rpcfw.telemetry.outcomes import OK, SCHEMA_URL, SYSTEM, declared_name, error_type
from rpcfw.telemetry.targets import Attributes, peer_of, service_of, target_of
from rpcfw.telemetry.unsampled import (
    SPAN_KEY,
    VARIABLE,
    UnsampledSpan,
    current_context,
    enter_context,
    joined,
    packed_from,
    sampled_in,
    unsampled_in,
    unsampled_root,
)

_W3C = frozenset({"traceparent", "tracestate", "baggage"})
_BY_PARENT = ("remoteParentNotSampled:AlwaysOffSampler", "localParentNotSampled:AlwaysOffSampler")
"""Parts in the description of a sampler that leaves out all calls of an unsampled trace."""
_OF_ROOTS = re.compile(
    r"ParentBased\{root:TraceIdRatioBased\{([0-9.e-]+)\},remoteParentSampled:AlwaysOnSampler,"
)
"""The description of the usual sampler, with the share of traces that it samples."""


class Tracing(Observer):
    """Makes a span for each call of a client, each retry and hedge, and each call that a server handles.

        trace.set_tracer_provider(TracerProvider())
        rpcfw.serve(Shop(), observers=[Tracing()])
        rpcfw.connect("tcp://127.0.0.1:7000", observers=[Tracing()])

    All hops of a call belong to one trace. Spans that a handler makes are children of the span of its call.

    Args:
        tracer_provider: makes the spans; by default the global one.
        propagator: writes the context into metadata and reads it; by default the global one.
        sample_ratio: the share of new traces that are passed to the SDK's sampler, from 0 to 1. None passes all.
    """

    is_told_once = True
    """It need not be told of the first attempt at a plain call, unless that fails: see `observers.client`."""

    def __init__(
        self,
        tracer_provider: TracerProvider | None = None,
        *,
        propagator: TextMapPropagator | None = None,
        sample_ratio: float | None = None,
    ) -> None:
        if sample_ratio is not None:
            check_number(sample_ratio, "sample_ratio")
            if not 0 <= sample_ratio <= 1:
                raise ValueError(f"sample_ratio={sample_ratio!r} must be from 0 (none) to 1 (all), or None")
        self._provider = tracer_provider
        self._propagator = propagator
        self._sample_ratio = self._given_ratio = sample_ratio
        self._rng = new_rng()
        self._random = self._rng.random
        self._unsampled = unsampled_root(self._rng)  # for all traces that are left out here
        self._left_out = Context({SPAN_KEY: UnsampledSpan(self._unsampled)})
        # Of the last caller with an unsampled trace.
        self._last_metadata, self._last_context = b"-", Context()
        self._tracer: Tracer | None = None
        self._given = propagator
        self._is_w3c = self._follows_parents = self._is_quick = False
        self._ratio = 1.0 if sample_ratio is None else sample_ratio
        self.target: Attributes | None = None
        self.skipped_calls = SkippedCalls()

    def attach(self, owner: Any) -> Observer:
        """The observer for a server or a client."""
        if not isinstance(owner, Client):
            return self
        own = copy.copy(self)  # of the same class, which may be a program's own
        Tracing.__init__(own, self._provider, propagator=self._given, sample_ratio=self._given_ratio)
        own.target = target_of(owner)
        return own

    def skip(self, call: Call) -> Call | None:
        """Make no span for calls of an unsampled trace, but pass the trace on to the servers they call."""
        metadata = call.metadata_bytes
        if call.server_context is not None:
            return call if self.skips_served(metadata) else None
        skipped = self.skipped_calls
        if self._is_quick and not metadata and not current_context():
            if not skipped.left:
                skipped.left = self._until_sampled()
                return None
            skipped.left -= 1
            return Call(
                call.method,
                call.arguments,
                call.deadline,
                self._unsampled,
                call.reply_metadata,
                None,
                call.route,
                call.traffic,
            )
        if self._tracer is None:
            self._set_up()
        if metadata and unsampled_in(metadata) is not None:  # an attempt of a call that was skipped
            return call
        context = current_context()
        parent = context.get(SPAN_KEY)
        if not isinstance(parent, Span):
            if not self._is_unsampled():
                return None
            parent = UnsampledSpan(self._unsampled)
        elif not isinstance(parent, UnsampledSpan):  # a span of the program's own
            ids = parent.get_span_context()
            if not self._follows_parents or not ids.is_valid or ids.trace_flags.sampled or ids.trace_state:
                return None
            parent = UnsampledSpan(packed_from(ids, ids.trace_flags & TraceFlags.SAMPLED))
        packed = joined(metadata, parent.packed) if metadata else parent.packed
        if not self._is_w3c or context.keys() - {SPAN_KEY}:  # there is more to send, such as baggage
            packed = pack_metadata(
                {**call.metadata, **self._injected(Context({**context, SPAN_KEY: parent}))}
            )
        return msgspec.structs.replace(call, metadata_bytes=packed)

    def skips_served(self, metadata: bytes) -> bool:
        """Whether a server makes no span for a call with these metadata. Called in the context of its handler."""
        if metadata == self._last_metadata:  # the usual case when few traces are sampled
            enter_context(self._last_context)
            return True
        if self._tracer is None:
            self._set_up()
        if not metadata:
            is_skipped = self._is_unsampled()
            if is_skipped:
                enter_context(self._left_out)
            return is_skipped
        packed = unsampled_in(metadata) if self._is_w3c and self._follows_parents else None
        if packed is None:
            return False
        self._last_metadata, self._last_context = metadata, Context({SPAN_KEY: UnsampledSpan(packed)})
        enter_context(self._last_context)
        return True

    def begin(self, seen: ObservedCall) -> Any:
        """Start the span of a call or of an attempt."""
        if self._tracer is None:
            self._set_up()
        return self._serve(seen) if seen.side is Side.SERVER else self._call(seen, current_context())

    def end(self, seen: ObservedCall, token: Any) -> None:
        """End the span."""
        code = seen.code
        if seen.number == 1 and code is not None:
            what = {"rpcfw.attempt": 1, "rpc.status_code": code.name, **peer_of(seen.peer)}
            trace.get_current_span(current_context()).add_event("attempt failed", what)
        if token is None:
            return
        span: Span = token
        span.set_attribute("rpc.status_code", OK if code is None else code.name)
        if seen.side is not Side.SERVER and seen.peer:
            span.set_attributes(peer_of(seen.peer))
        if seen.items_sent or seen.items_received:
            span.set_attributes(
                {"rpcfw.items_sent": seen.items_sent, "rpcfw.items_received": seen.items_received}
            )
        if code is not None:
            self._record_error(seen, span, code)
        span.end()

    def _record_error(self, seen: ObservedCall, span: Span, code: Code) -> None:
        declared, error = declared_name(seen.call.method, seen.error), seen.error
        problem = error_type(code, seen.side, declared)
        if not problem:
            return
        span.set_attribute("error.type", problem)
        message = error.message if isinstance(error, RpcError) else type(error).__name__ if error else None
        span.set_status(Status(StatusCode.ERROR, message))
        if seen.side is Side.SERVER and isinstance(error, Exception) and not isinstance(error, RpcError):
            span.record_exception(error)

    def _set_up(self) -> None:
        """Read OpenTelemetry's settings at the first call: a program may set it up after it has made its clients."""
        propagator = self._given or propagate.get_global_textmap()
        self._propagator = propagator
        self._is_w3c = "traceparent" in propagator.fields and propagator.fields <= _W3C
        self._tracer = tracer = trace.get_tracer("rpcfw", None, self._provider, SCHEMA_URL)
        sampler = getattr(tracer, "sampler", None)  # the SDK's tracers have one
        described = sampler.get_description() if sampler is not None else ""
        self._follows_parents = all(part in described for part in _BY_PARENT)
        packed = _OF_ROOTS.match(described)
        if packed is not None and self._follows_parents and self._sample_ratio is None:
            from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased

            # Decide here with the same probability, which is a hundred times faster, and let the SDK sample the rest
            # always.
            self._sample_ratio = self._ratio = float(packed[1])
            sure: Any = copy.copy(tracer)
            sure.sampler = ParentBased(ALWAYS_ON)
            self._tracer = sure
        self._is_quick = self._is_w3c and self._sample_ratio is not None
        if self._is_quick and VARIABLE is not None:
            skipped = self.skipped_calls
            skipped.metadata, skipped.variable, skipped.left = (
                self._unsampled,
                VARIABLE,
                self._until_sampled(),
            )

    def _until_sampled(self) -> int:
        """How many traces that begin here are left out before the next one that is not.

        To draw this number is the same as to draw for each of them.
        """
        if not 0 < self._ratio < 1:
            return 0 if self._ratio else sys.maxsize
        return min(int(math.log(1 - self._random()) / math.log1p(-self._ratio)), sys.maxsize)

    def _is_unsampled(self) -> bool:
        return self._sample_ratio is not None and self._random() >= self._sample_ratio

    # a server's calls

    def _serve(self, seen: ObservedCall) -> Span | None:
        context = Context()  # not the current one, which may be that of the code that started the server
        metadata = seen.call.metadata_bytes
        caller = sampled_in(metadata) if metadata and self._is_w3c else None
        if caller is not None:
            context = Context({SPAN_KEY: NonRecordingSpan(caller)})
        elif metadata:
            assert self._propagator is not None
            carrier = {name: value for name, value in seen.call.metadata.items() if isinstance(value, str)}
            context = self._propagator.extract(carrier, context)
            if SPAN_KEY not in context and self._is_unsampled():
                enter_context(Context({**context, SPAN_KEY: UnsampledSpan(self._unsampled)}))
                return None
        path = seen.call.method.path
        return self._start(seen, path, context, SpanKind.SERVER, {"rpc.method": path})

    # a client's calls

    def _call(self, seen: ObservedCall, context: Context) -> Any:
        if seen.number == 1:  # the call's own span stands for it
            self._send(seen)
            return None
        path = seen.call.method.path
        about: dict[str, str | int] = {"rpc.method": path, **(self.target or service_of(path))}
        if seen.number:
            path, about["rpcfw.attempt"] = f"{path} attempt", seen.number
        span = self._start(seen, path, context, SpanKind.CLIENT, about)
        if seen.number or seen.peer:  # a call that has its server already is its first attempt as well
            self._send(seen)
        return span

    def _send(self, seen: ObservedCall) -> None:
        """Have an attempt tell the server of the current span."""
        context = current_context()
        if self._is_w3c and len(context) == 1 and SPAN_KEY in context:
            ids = trace.get_current_span(context).get_span_context()
            if ids.is_valid and not ids.trace_state:
                seen.send_packed(packed_from(ids, ids.trace_flags))
                return
        written = self._injected(context)
        if written:
            seen.send_metadata(written)

    def _injected(self, context: Context) -> dict[str, str]:
        """A context in the propagator's form, with lower-case names as metadata need them."""
        assert self._propagator is not None
        carrier: Any = {}
        self._propagator.inject(carrier, context)
        return {name.lower(): value for name, value in carrier.items()}

    def _start(
        self, seen: ObservedCall, name: str, context: Context, kind: SpanKind, about: Attributes
    ) -> Span | None:
        """Start a span and make it the current one. None if it is not recorded."""
        assert self._tracer is not None
        about = {"rpc.system.name": SYSTEM, **about, **peer_of(seen.peer)}
        span = self._tracer.start_span(name, context, kind, about)
        if span.is_recording():
            enter_context(Context({**context, SPAN_KEY: span}))
            return span
        ids = span.get_span_context()
        if ids.is_valid and not ids.trace_state and self._is_w3c and self._follows_parents:
            span = UnsampledSpan(packed_from(ids, ids.trace_flags & TraceFlags.SAMPLED))
        enter_context(trace.set_span_in_context(span, context))
        return None


__all__ = ["Tracing"]
