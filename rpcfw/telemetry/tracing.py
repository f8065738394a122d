"""Distributed tracing with OpenTelemetry.

This module only needs the OpenTelemetry API. The application configures an SDK to export the spans. The configured
propagator writes the context to the metadata, by default as W3C `traceparent`, `tracestate` and `baggage`.
"""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import copy
from typing import Any

import msgspec
from opentelemetry import propagate, trace
from opentelemetry.context import Context, attach, get_current
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.trace import (
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TracerProvider,
)

from rpcfw._client.client import Client
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.metadata import pack_metadata
from rpcfw._core.observers.observer import ObservedCall, Observer, Side
from rpcfw._core.runtime.rng import new_rng
from rpcfw.errors import Code, RpcError
from rpcfw.telemetry.outcomes import OK, SCHEMA_URL, SYSTEM, declared_name, error_type
from rpcfw.telemetry.targets import Attributes, peer_of, service_of, target_of


class Tracing(Observer):
    """An observer that creates OpenTelemetry spans for outgoing calls, retries, hedged attempts and incoming calls.

    The trace context is propagated between services. Spans created inside a handler are children of the call's span.

    Args:
        tracer_provider: The tracer provider. Defaults to the global provider.
        propagator: The propagator that injects and extracts the context. Defaults to the global propagator.
        sample_ratio: The fraction of new traces to pass to the SDK's sampler, from 0 to 1. By default, all are passed.

    Example:
        ```python
        trace.set_tracer_provider(TracerProvider())
        rpcfw.serve(Shop(), observers=[Tracing()])
        rpcfw.connect("tcp://127.0.0.1:7000", observers=[Tracing()])
        ```
    """

    # Version 0.2.0 exposed these two attributes and `skips_served`. They have no effect.
    is_told_once = False
    skipped_calls = None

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
                raise ValueError(f"sample_ratio must be between 0 and 1, or None, got {sample_ratio!r}")
        self._provider = tracer_provider
        self._propagator = propagator
        self._sample_ratio = sample_ratio
        self._rng = new_rng()
        # If the global provider is not set yet, this is a proxy that uses it once it is.
        self._tracer = trace.get_tracer("rpcfw", None, tracer_provider, SCHEMA_URL)
        self.target: Attributes | None = None

    def attach(self, owner: Any) -> Observer:
        """Return the observer for a server or a client."""
        if not isinstance(owner, Client):
            return self
        own = copy.copy(self)  # keeps the class and the attributes of a subclass
        own.target = target_of(owner)
        return own

    def skips_served(self, metadata: bytes) -> bool:
        """Always return `False`. This method exists only for backwards compatibility."""
        return False

    def begin(self, seen: ObservedCall) -> Any:
        """Start an OpenTelemetry span for a call, or for one attempt of a retried call."""
        path = seen.call.method.path
        if seen.side is Side.SERVER:
            return self._start(seen, path, self._extract(seen), SpanKind.SERVER, {"rpc.method": path})
        span = None
        if seen.number != 1:  # the first attempt uses the span of its call
            about: dict[str, str | int] = {"rpc.method": path, **(self.target or service_of(path))}
            if seen.number:
                path, about["rpcfw.attempt"] = f"{path} attempt", seen.number
            span = self._start(seen, path, get_current(), SpanKind.CLIENT, about)
        if seen.side is Side.ATTEMPT or Side.ATTEMPT not in self.sides:
            self._inject(seen)
        return span

    def end(self, seen: ObservedCall, token: Any) -> None:
        """End the OpenTelemetry span of a finished call or attempt."""
        code = seen.code
        if seen.number == 1 and code is not None:
            what = {"rpcfw.attempt": 1, "rpc.status_code": code.name, **peer_of(seen.peer)}
            trace.get_current_span().add_event("attempt failed", what)
        span: Span | None = token
        if span is None:
            return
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
        if declared:
            span.set_attribute("rpcfw.declared_error", declared)
        problem = error_type(code, seen.side, declared)
        if not problem:
            return
        span.set_attribute("error.type", problem)
        message = error.message if isinstance(error, RpcError) else type(error).__name__ if error else None
        span.set_status(Status(StatusCode.ERROR, message))
        if seen.side is Side.SERVER and isinstance(error, Exception) and not isinstance(error, RpcError):
            span.record_exception(error)

    def _extract(self, seen: ObservedCall) -> Context:
        """Extract the caller's trace context from the metadata.

        The current context is not used, because it may belong to the code that started the server.
        """
        try:
            carrier = {name: value for name, value in seen.call.metadata.items() if isinstance(value, str)}
        except RpcError:  # malformed metadata
            return Context()
        return (self._propagator or propagate.get_global_textmap()).extract(carrier, Context())

    def _inject(self, seen: ObservedCall) -> None:
        """Inject the current trace context into the metadata of an outgoing call attempt."""
        carrier: Any = {}
        (self._propagator or propagate.get_global_textmap()).inject(carrier, get_current())
        if not carrier:
            return
        written = {name.lower(): value for name, value in carrier.items()}
        metadata = dict(seen.call.metadata)
        if "traceparent" in written:  # a forwarded tracestate belongs to the traceparent that is replaced
            metadata.pop("tracestate", None)
        seen.call = msgspec.structs.replace(seen.call, metadata_bytes=pack_metadata(metadata | written))

    def _start(
        self, seen: ObservedCall, name: str, context: Context, kind: SpanKind, about: Attributes
    ) -> Span:
        """Start a span and set it as the current span."""
        span: Span
        if self._drops_trace(context):
            span = NonRecordingSpan(self._new_unsampled_trace())
        else:
            about = {"rpc.system.name": SYSTEM, **about, **peer_of(seen.peer)}
            span = self._tracer.start_span(name, context, kind, about)
        # Each call has its own copy of the context variables, so there is nothing to detach.
        attach(trace.set_span_in_context(span, context))
        return span

    def _drops_trace(self, context: Context) -> bool:
        """Decide at random, based on `sample_ratio`, whether to drop a new trace.

        Always returns `False` if the call is part of an existing trace.
        """
        return (
            self._sample_ratio is not None
            and not trace.get_current_span(context).get_span_context().is_valid
            and self._rng.random() >= self._sample_ratio
        )

    def _new_unsampled_trace(self) -> SpanContext:
        """Generate the IDs for a new trace that is not sampled.

        The SDK's ID generator is used if available, because some tracing backends require a specific ID format.
        """
        ids = getattr(self._provider or trace.get_tracer_provider(), "id_generator", None)
        if ids is None:
            return SpanContext(self._rng.randrange(1, 1 << 128), self._rng.randrange(1, 1 << 64), False)
        return SpanContext(ids.generate_trace_id(), ids.generate_span_id(), False)


__all__ = ["Tracing"]
