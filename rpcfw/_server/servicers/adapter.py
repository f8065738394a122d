"""`from_servicer` wraps a grpcio servicer and its interceptors in an rpcfw service."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import functools
import inspect
import types
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from typing import Any, NamedTuple

from rpcfw._core.call_scope import call_thread, passed_guards
from rpcfw._core.hints import parts_of
from rpcfw._core.idempotency_keys import PACKED_KEY
from rpcfw._core.interface import CallKind, MethodSpec, blocking_of, is_async, spec_of
from rpcfw._core.interface.dependencies import dependencies_of
from rpcfw._core.interface.implementation.definitions import definitions_of
from rpcfw._core.interface.markers import markers_of, record_remote
from rpcfw._core.interface.options import NO_OPTIONS, attach, options_of
from rpcfw._core.items import aclosing
from rpcfw._core.results import context_of
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._imports import import_module
from rpcfw._protocols.grpc.existing import interface_of, services_in
from rpcfw._server.executors import Executors, wait_for_abandoned
from rpcfw._server.offload import run_in_thread, thread_items
from rpcfw._server.servicers.context import BlockingRequests, ServicerContext, logger
from rpcfw.errors import Code, InterfaceError, RpcError

Send = Callable[[Any], Awaitable[None]]


def from_servicer(
    servicer: object, module: types.ModuleType, name: str | None = None, *, interceptors: Sequence[Any] = ()
) -> Any:
    """Return a service that runs an unchanged grpcio servicer, whose methods take a request and a context.

    Args:
        servicer: The object that you would pass to ``add_GreeterServicer_to_server``. Sync methods run in threads.
        module: The module with the service's descriptor, such as ``greeter_pb2``.
        name: The name of the service, if neither the module nor the servicer's base class identifies it.
        interceptors: grpcio's server interceptors. They run for this service's calls over every protocol.

    Raises:
        InterfaceError: The servicer does not match the service.

    Example:
        ```python
        server = rpcfw.serve(rpcfw.grpc.from_servicer(Greeter(), greeter_pb2), protocols=[rpcfw.grpc.Grpc()])
        ```
    """
    if isinstance(servicer, type):
        raise InterfaceError(f"expected a servicer, got its class; pass {servicer.__name__}() instead")
    interceptors = tuple(interceptors or ())
    for each in interceptors:
        if isinstance(each, type) or not hasattr(each, "intercept_service"):
            raise TypeError(
                f"{each!r} is not a server interceptor; pass an object that has intercept_service()"
            )
    if len({is_async(each.intercept_service) for each in interceptors}) > 1:
        raise TypeError(
            "the interceptors mix sync and async code; define every intercept_service() in the same way"
        )
    bases = {cls.__name__ for cls in type(servicer).__mro__}
    inherited = [each.name for each in services_in(module) if f"{each.name}Servicer" in bases]
    interface = interface_of(module, name or (inherited[0] if len(inherited) == 1 else None))
    methods = {
        each.attribute: _implementation(servicer, each, interceptors)
        for each in spec_of(interface).methods.values()
    }
    body = {
        **methods,
        "__module__": type(servicer).__module__,
        "_grpcio_servicer": servicer,
        "_grpcio_interceptors": interceptors,
    }
    return type(type(servicer).__name__, (interface,), body)()


def _implementation(servicer: object, spec: MethodSpec, interceptors: Sequence[Any]) -> Any:
    """Return the method that runs a servicer's method, with the same rpcfw decorators."""
    label, written = f"{type(servicer).__name__}.{spec.name}", getattr(servicer, spec.name, None)
    if not callable(written):
        raise InterfaceError(
            f"{label} is missing; define it, or subclass the generated servicer of {spec.service}"
        )
    options = options_of(written) or NO_OPTIONS
    if dependencies_of(written, []) or blocking_of(written) or options.offload:
        raise InterfaceError(
            f"{label} is a grpcio method, so it cannot have dependencies or choose where it runs; subclass "
            "rpcfw.grpc.interface_of(...) instead of the servicer"
        )
    record_remote(type(servicer), spec.name)
    method = _Method(spec, written, interceptors)

    async def unary(self: Any, request: Any) -> Any:
        return await method.run(request, _refuse_write)

    def stream(self: Any, request: Any) -> AsyncIterator[Any]:
        return _sent_items(functools.partial(method.run, request))

    function: Any = stream if spec.kind.streams_out else unary
    function.__name__, function.__qualname__, function.__doc__ = spec.attribute, label, written.__doc__
    function.__annotations__ = _request_annotation(type(servicer), spec)
    attach(function, options)
    for marker in reversed(markers_of(spec.name, type(servicer))):
        function = marker(function)
    return function


def _request_annotation(cls: type, spec: MethodSpec) -> dict[str, Any]:
    """Return the annotation of a servicer's request as that of its wrapper, if it has validators."""
    for each in definitions_of(spec.name, cls, object):
        if own := each.parameters(spec).get(spec.parameters[0].name):
            hint = each.hint(own.name, cls, object)
            if any(hasattr(part, "__metadata__") for part in (hint, *parts_of(hint))):
                return {"request": hint}
    return {}


class _Method:
    """Runs the calls of one method as grpcio does: the interceptors choose a handler, which receives a context."""

    def __init__(self, spec: MethodSpec, written: Callable[..., Any], interceptors: Sequence[Any]) -> None:
        self._grpc: Any = import_module("grpc")
        self._spec, self._interceptors = spec, interceptors
        create = getattr(
            self._grpc, f"{_kind(spec.kind.streams_in, spec.kind.streams_out)}_rpc_method_handler"
        )
        self._handler = create(written, spec.parameters[0].type.FromString, spec.result.SerializeToString)

    async def run(self, request: Any, send: Send) -> Any:
        """Return the response, or pass each response of a stream to `send`."""
        context = ServicerContext(self._grpc, request if self._spec.kind.streams_in else _only(request), send)
        # Cancellation waits for a thread, and the thread may wait for the context to end, so it needs its own task.
        task = context._task = asyncio.create_task(self._handle(context))
        try:
            await asyncio.wait([task, context._interrupted], return_when=asyncio.FIRST_COMPLETED)
        finally:
            context._end(is_cancelled=not task.done())
            await _stop(task)
        failure, status = None if task.cancelled() else task.exception(), context._conclude()
        if context._has_entered is False:
            passed_guards.set(False)  # an idempotency key must not keep an interceptor's rejection
        if context._has_entered is not None and hasattr(own := context_of(context._call), "in_guards"):
            own.in_guards = not context._has_entered  # MCP reports such a rejection like that of a guard
        if status is None:
            return task.result()
        is_abort = type(failure) is Exception and not failure.args
        if failure and not (is_abort or isinstance(failure, self._grpc.aio.BaseError | NotImplementedError)):
            counting_repeats(logger, self._spec.path, failure).error(
                "%s: the servicer raised an exception", self._spec.path, exc_info=failure
            )
        raise status

    async def _handle(self, context: ServicerContext) -> Any:
        server_context: Any = context._call.server_context
        executors: Executors = server_context.locate()[1].executors
        owner, reserved = call_thread.get()
        reserved = reserved if owner is server_context else None  # a sync guard's thread
        handler = (
            await self._intercept(context, lambda: reserved or executors.threads())
            if self._interceptors
            else self._handler
        )
        if handler is None:
            raise RpcError(Code.UNIMPLEMENTED, f"{self._spec.path} is not available")
        for name in ("request_deserializer", "response_serializer"):
            if getattr(handler, name) not in (None, getattr(self._handler, name)):
                raise TypeError(
                    f"an interceptor replaced the {name}, which rpcfw does not run; wrap the handler instead"
                )
        function = getattr(handler, _kind(handler.request_streaming, handler.response_streaming))
        is_blocking = context._is_blocking = not (is_async(function) or inspect.isasyncgenfunction(function))
        if handler.request_streaming:
            request: Any = (
                BlockingRequests(context._blocking_requests()) if is_blocking else context._requests
            )
        else:
            request = await anext(context._requests, None)
        start = functools.partial(function, request, context)
        if is_blocking and (handler.request_streaming or handler.response_streaming):
            # Open streams must not stall unary calls.
            async with contextlib.nullcontext(reserved) if reserved else executors.reserve_thread() as thread:
                if handler.response_streaming:
                    return await _write_all(thread_items(thread, lambda: _copies(start())), context)
                result = await _in_thread(thread, lambda: _copied(start()))
        elif is_blocking:
            result = await _in_thread(reserved or executors.threads(), lambda: _copied(start()))
        else:
            result = start()
        if inspect.isawaitable(result):
            result = _copied(await result)
        return await _write_all(aiter(result), context) if isinstance(result, AsyncIterable) else result

    async def _intercept(self, context: ServicerContext, threads: Callable[[], Executor]) -> Any:
        path = f"/{self._spec.service}/{self._spec.name}"

        handler = self._handler
        has_key = self._spec.kind is CallKind.UNARY and PACKED_KEY in context._call.metadata_bytes
        is_own = context._call.method.path == self._spec.path  # another method may call this one directly
        if is_own and (has_key or hasattr(context_of(context._call), "in_guards")):
            kind = _kind(handler.request_streaming, handler.response_streaming)
            handler = handler._replace(**{kind: _reporting_entry(getattr(handler, kind), context)})
            context._has_entered = False

        def find(details: Any) -> Any:
            return handler if details.method == path else None

        async def find_async(details: Any) -> Any:
            return find(details)

        is_blocking = not is_async(self._interceptors[0].intercept_service)
        proceed: Any = find if is_blocking else find_async
        for each in reversed(self._interceptors):
            proceed = functools.partial(each.intercept_service, proceed)
        start = functools.partial(proceed, _CallDetails(path, context.invocation_metadata()))
        return await (_in_thread(threads(), start) if is_blocking else start())


def _reporting_entry(written: Any, call: ServicerContext) -> Any:
    """Wrap a method, so that a call knows whether its interceptors let it pass. Interceptors can still inspect it."""

    def enter(*arguments: Any, **named: Any) -> Any:
        call._has_entered = True
        return function(*arguments, **named)

    async def enter_async(*arguments: Any, **named: Any) -> Any:
        return await enter(*arguments, **named)

    def enter_stream(*arguments: Any, **named: Any) -> Iterator[Any]:
        yield from enter(*arguments, **named)

    async def enter_async_stream(*arguments: Any, **named: Any) -> AsyncIterator[Any]:
        async with aclosing(enter(*arguments, **named)) as items:
            async for item in items:
                yield item

    function = written.__func__ if inspect.ismethod(written) else written
    wrapper: Any = enter_async if is_async(written) else enter
    if inspect.isasyncgenfunction(written):
        wrapper = enter_async_stream
    elif inspect.isgeneratorfunction(written):
        wrapper = enter_stream
    wrapper = functools.wraps(function)(wrapper)
    return types.MethodType(wrapper, written.__self__) if inspect.ismethod(written) else wrapper


class _CallDetails(NamedTuple):
    method: str
    invocation_metadata: Any


def _kind(*streams: bool) -> str:
    return "_".join("stream" if each else "unary" for each in streams)


async def _in_thread(executor: Executor, work: Callable[[], Any]) -> Any:
    """Run `work` in a thread, and keep the context variables that it sets."""
    variables = contextvars.copy_context()
    result = await run_in_thread(executor, functools.partial(variables.run, work))
    for variable, value in variables.items():
        variable.set(value)
    return result


def _copied(response: Any) -> Any:
    """Copy a response. grpcio serializes it at once, so a servicer may reuse the message for another caller."""
    return copy.deepcopy(response) if hasattr(response, "DESCRIPTOR") else response


def _copies(responses: Any) -> Any:
    def generate() -> Iterator[Any]:
        try:
            yield from map(_copied, responses or ())
        finally:
            if hasattr(responses, "close"):
                responses.close()

    return responses if isinstance(responses, AsyncIterable) else generate()


async def _only(request: Any) -> AsyncIterator[Any]:
    yield request


async def _refuse_write(_: Any) -> None:
    raise TypeError("this method has one response; return it instead of writing or yielding it")


async def _write_all(responses: AsyncIterator[Any], context: ServicerContext) -> None:
    async with aclosing(responses) as items:
        async for item in items:
            await context.write(item)


async def _sent_items(run: Callable[[Send], Any]) -> AsyncIterator[Any]:
    """Yield what `run` sends. It waits until each item has been taken."""
    queue: asyncio.Queue[Any] = asyncio.Queue()

    async def send(item: Any) -> None:
        queue.put_nowait(_copied(item))
        await queue.join()

    task = asyncio.create_task(run(send))
    task.add_done_callback(queue.put_nowait)
    try:
        while (item := await queue.get()) is not task:
            yield item
            queue.task_done()
        task.result()
    finally:
        await _stop(task)
        with contextlib.suppress(ValueError):  # release other tasks that are writing
            while True:
                queue.task_done()


async def _stop(task: asyncio.Task[Any]) -> None:
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    if task.cancel():
        await wait_for_abandoned(task)
