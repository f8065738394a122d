"""Applies OpenTelemetry's gRPC server instrumentation to a servicer.

The instrumentation replaces `grpc.server` and `grpc.aio.server` with functions that add an interceptor. A servicer on
an rpcfw server is not created by either, so it would silently lose its spans.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rpcfw._imports import import_module
from rpcfw._server.servicers.context import CallDetails, ServicerContext

_PACKAGE = "opentelemetry.instrumentation.grpc"


class ServerSpans:
    """Runs whole calls inside OpenTelemetry's async interceptor.

    The interceptor sees each call as one coroutine, so the same one works for sync methods and for streams.
    """

    def __init__(self, interceptor: Any) -> None:
        self._interceptor = interceptor
        self._grpc: Any = import_module("grpc")

    async def trace(
        self, path: str, handle: Callable[[ServicerContext], Awaitable[Any]], context: ServicerContext
    ) -> Any:
        """Run `handle` in a server span, unless `rpcfw.telemetry.Tracing` has already created one."""
        if context._dispatcher.observers.creates_spans:
            return await handle(context)

        async def run(request: None, recording_context: Any) -> Any:
            try:
                return await handle(context)
            finally:
                if isinstance(context.code(), self._grpc.StatusCode):  # copy the status to the span
                    recording_context.set_details(context._details)
                    recording_context.set_code(context.code())

        async def find_handler(details: CallDetails) -> Any:
            return self._grpc.unary_unary_rpc_method_handler(run)

        details = CallDetails(path, context.invocation_metadata())
        handler = await self._interceptor.intercept_service(find_handler, details)
        return await handler.unary_unary(None, context)


def instrumented_spans(interceptors: Sequence[object]) -> ServerSpans | None:
    """Return the spans of the active instrumentation, or None if there is none or `interceptors` already include it."""
    package: Any = sys.modules.get(_PACKAGE)
    if package is None or any(map(_is_from_opentelemetry, interceptors)):
        return None
    grpc: Any = import_module("grpc")
    for cls, create_server in (
        (package.GrpcInstrumentorServer, grpc.server),
        (package.GrpcAioInstrumentorServer, grpc.aio.server),
    ):
        instrumentor = getattr(cls, "_instance", None)  # calling the class would reset the instance's filter
        if instrumentor is not None and instrumentor.is_instrumented_by_opentelemetry:
            call_filter = getattr(instrumentor, "_filter", None)
            return ServerSpans(package.aio_server_interceptor(_provider_of(create_server), call_filter))
    return None


def _is_from_opentelemetry(interceptor: object) -> bool:
    return any(cls.__module__.startswith(_PACKAGE) for cls in type(interceptor).__mro__)


def _provider_of(create_server: Callable[..., object]) -> object:
    """Return the argument of `instrument(tracer_provider=...)`, or None for the global provider.

    The instrumentation keeps it only in the closure of the function that it has installed.
    """
    function = inspect.unwrap(create_server)
    if not inspect.isfunction(function):
        return None
    return inspect.getclosurevars(function).nonlocals.get("tracer_provider")
