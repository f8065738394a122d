"""Runs the calls of a grpcio servicer: its interceptors, its threads and its streams."""

import asyncio
import collections
import contextlib
import contextvars
import copy
import functools
import inspect
import types
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from typing import Any

from google.protobuf.message import Message

from rpcfw._core.call import hooks_of
from rpcfw._core.call_scope import call_thread, passed_guards
from rpcfw._core.idempotency_keys import PACKED_KEY
from rpcfw._core.interface import CallKind, MethodSpec, is_async
from rpcfw._core.items import aclosing
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._imports import import_module
from rpcfw._server.executors import Executors, wait_for_abandoned
from rpcfw._server.offload import run_in_thread, thread_items
from rpcfw._server.servicers.context import CallDetails, ServicerContext, logger
from rpcfw._server.servicers.reads import RequestReads
from rpcfw._server.servicers.spans import ServerSpans
from rpcfw.errors import Code, RpcError

Send = Callable[[Any], Awaitable[None]]


_TURNS_TO_SEND = 2
"""The event loop iterations that a written message needs to leave the connection's and the transport's buffers."""


async def _refuse_write(_: Any) -> None:
    raise TypeError("this method has one response; return it instead of writing or yielding it")


class ServicerMethod:
    """Runs the calls of one method as grpcio does: the interceptors choose a handler, which receives a context."""

    def __init__(
        self,
        spec: MethodSpec,
        function: Callable[..., Any],
        interceptors: Sequence[Any],
        spans: ServerSpans | None,
    ) -> None:
        self._grpc: Any = import_module("grpc")
        self._spec = spec
        self._path = f"/{spec.service}/{spec.name}"
        self._interceptors = interceptors
        self._spans = spans
        kind = _kind(spec.kind.streams_in, spec.kind.streams_out)
        create = getattr(self._grpc, f"{kind}_rpc_method_handler")
        self._handler = create(function, spec.parameters[0].type.FromString, spec.result.SerializeToString)
        self._is_blocking = _is_blocking(function)

    async def stream(self, request: Any) -> AsyncIterator[Any]:
        """Yield the responses of a call. The servicer waits until each one has been taken."""
        loop = asyncio.get_running_loop()
        # Each response, and the future that its writer waits for.
        pending = collections.deque[tuple[Any, asyncio.Future[None]]]()
        changed = Notifier()

        def send(response: Any) -> asyncio.Future[None]:
            sent = loop.create_future()
            pending.append((_copied(response), sent))
            changed.notify()
            return sent

        # An async method may block the event loop after it writes, so it only resumes once the response has been sent.
        turns = 0 if self._is_blocking else _TURNS_TO_SEND
        task = asyncio.create_task(self.run(request, send))
        task.add_done_callback(lambda _: changed.notify())
        try:
            while pending or not task.done():
                if not pending:
                    await changed.next_change()
                    continue
                response, sent = pending[0]
                yield self._as_declared(response)
                pending.popleft()
                _complete_after(turns, sent)
            task.result()
        finally:
            if _cancel(task):
                await wait_for_abandoned(task)
            for _, sent in pending:  # other tasks may still be writing
                _complete_after(0, sent)

    async def run(self, request: Any, send: Send = _refuse_write) -> Any:
        """Return the response, or pass each response of a stream to `send`."""
        kind = self._spec.kind
        requests = request if kind.streams_in else _as_stream(request)
        context = ServicerContext(self._grpc, RequestReads(requests), send)
        handle = self._handle_stream if kind.streams_in else self._handle
        handling = self._spans.trace(self._path, handle, context) if self._spans else handle(context)
        # The handler has its own task, so that this one can end the context on cancellation. A cancelled handler waits
        # for its thread, which may in turn be waiting for the context to end.
        task = context._task = asyncio.create_task(handling)
        try:
            await asyncio.wait([task, context._interrupted], return_when=asyncio.FIRST_COMPLETED)
        finally:
            context._end(is_cancelled=not task.done())
            await _stop_handler(task, context)
        failure = task.exception() if task.done() and not task.cancelled() else None
        status = context._conclude(failure)
        if context._tracks_entry:
            _report_entry(context)
        if status is None:
            return self._as_declared(task.result())
        if failure is not None and not self._is_expected(failure, context):
            counting_repeats(logger, self._spec.path, failure).error(
                "%s: the servicer raised an exception", self._spec.path, exc_info=failure
            )
        raise status

    def _as_declared(self, response: Any) -> Any:
        """Replace an empty message of another class with the default response. Both are zero bytes on the wire."""
        is_other_class = type(response) is not self._spec.result and isinstance(response, Message)
        return self._spec.result() if is_other_class and not response.SerializePartialToString() else response

    def _is_expected(self, failure: BaseException, context: ServicerContext) -> bool:
        """Return whether an exception only reports that the call has failed, so that it need not be logged."""
        if context._read_error is not None and isinstance(failure, self._grpc.RpcError | RpcError):
            return True
        # In a sync method, `context.abort()` raises a bare `Exception`, as it does in grpcio.
        is_blocking_abort = type(failure) is Exception and not failure.args
        # A generated servicer raises NotImplementedError from each method that has not been overridden.
        return is_blocking_abort or isinstance(failure, self._grpc.aio.BaseError | NotImplementedError)

    async def _handle_stream(self, context: ServicerContext) -> Any:
        return await context._reads.run(self._handle(context))

    async def _handle(self, context: ServicerContext) -> Any:
        if self._interceptors:
            handler = await self._intercept(context)
            self._check_handler(handler)
            context._is_blocking = _is_blocking(_function_of(handler))
        else:
            handler = self._handler
            context._is_blocking = self._is_blocking
        request = (
            context._request_stream() if handler.request_streaming else await context._next_request(None)
        )
        start = functools.partial(_function_of(handler), request, context)
        if context._is_blocking and _sends_by_callback(handler):
            return await _run_with_callback(start, context)
        if context._is_blocking:
            async with _thread_for(context, handler) as thread:
                if handler.response_streaming:
                    return await _write_all(thread_items(thread, lambda: _copied_stream(start())), context)
                result = await _in_thread(thread, lambda: _copied(start()))
        else:
            result = start()
        if inspect.isawaitable(result):
            result = _copied(await result)
        if isinstance(result, AsyncIterable):
            return await _write_all(aiter(result), context)
        return result

    def _check_handler(self, handler: Any) -> None:
        """Raise an error if the interceptors have returned no handler, or one that cannot be run."""
        if handler is None:
            raise RpcError(Code.UNIMPLEMENTED, f"{self._spec.path} is not available")
        for name in ("request_deserializer", "response_serializer"):
            if getattr(handler, name) not in (None, getattr(self._handler, name)):
                raise TypeError(
                    f"an interceptor replaced the {name}, which rpcfw does not run; wrap the handler instead"
                )

    async def _intercept(self, context: ServicerContext) -> Any:
        """Run the interceptors, and return the handler that they choose."""
        handler = self._handler
        is_remote = context._call.method.path == self._spec.path  # False if another method calls this one
        has_idempotency_key = self._spec.kind is CallKind.UNARY and PACKED_KEY in context._call.metadata_bytes
        # The idempotency cache and MCP must know whether an interceptor rejects the call (see `_report_entry`).
        if is_remote and (has_idempotency_key or hooks_of(context._call.server_context)._tracks_guards):
            kind = _kind(handler.request_streaming, handler.response_streaming)
            handler = handler._replace(**{kind: _with_entry_tracking(getattr(handler, kind), context)})
            context._tracks_entry = True

        def find(details: Any) -> Any:
            return handler if details.method == self._path else None

        async def find_async(details: Any) -> Any:
            return find(details)

        is_blocking = not is_async(self._interceptors[0].intercept_service)
        proceed: Any = find if is_blocking else find_async
        for each in reversed(self._interceptors):
            proceed = functools.partial(each.intercept_service, proceed)
        start = functools.partial(proceed, CallDetails(self._path, context.invocation_metadata()))
        if is_blocking:
            # `intercept_service` runs in the server's general pool, which open servicer streams cannot fill. Only the
            # handler that it returns runs in `servicer_threads`.
            return await _in_thread(_guard_thread(context) or context._dispatcher.executors.threads(), start)
        return await start()


def _sends_by_callback(handler: Any) -> bool:
    """Return whether a sync method can stream without holding a thread, as `HealthServicer.Watch` does."""
    return (
        bool(handler.response_streaming)
        # `is True` excludes objects such as mocks, which have a truthy value for every attribute.
        and getattr(_function_of(handler), "experimental_non_blocking", False) is True
    )


async def _run_with_callback(start: Callable[..., object], context: ServicerContext) -> None:
    """Call a method with a third argument, to which any thread can pass responses, and None at the end."""
    responses = asyncio.Queue[Any]()

    def send(response: Any) -> None:
        if context.is_active():
            context._loop.call_soon_threadsafe(responses.put_nowait, _copied(response))

    threads = _guard_thread(context) or context._dispatcher.executors.servicer_threads()
    await _in_thread(threads, lambda: start(send))
    while (response := await responses.get()) is not None:
        await context.write(response)


def _guard_thread(context: ServicerContext) -> Executor | None:
    """Return the thread that a sync guard has reserved for the call, if there is one."""
    owner, thread = call_thread.get()
    return thread if owner is context._call.server_context else None


def _thread_for(context: ServicerContext, handler: Any) -> contextlib.AbstractAsyncContextManager[Executor]:
    """Select the executor for a sync method. A stream keeps one thread until it ends."""
    if (thread := _guard_thread(context)) is not None:
        return contextlib.nullcontext(thread)
    executors: Executors = context._dispatcher.executors
    if handler.request_streaming or handler.response_streaming:
        return executors.servicer_threads().lend_thread()
    return contextlib.nullcontext(executors.servicer_threads())


def _report_entry(context: ServicerContext) -> None:
    """Record whether the interceptors have rejected a call, in the same way as for guards."""
    if not context._has_entered:
        passed_guards.set(False)  # the idempotency cache must not store an interceptor's rejection
    # MCP asks its client to sign in only if the method has not started.
    hooks_of(context._call.server_context)._note_guards(is_running=not context._has_entered)


def _with_entry_tracking(written: Any, context: ServicerContext) -> Any:
    """Wrap a servicer's method, so that it sets `context._has_entered` when it starts.

    Interceptors may inspect the method, so the wrapper is the same kind of function, bound to the same object.
    """

    def enter(*arguments: Any, **named: Any) -> Any:
        context._has_entered = True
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


def _function_of(handler: Any) -> Any:
    return getattr(handler, _kind(handler.request_streaming, handler.response_streaming))


def _is_blocking(function: Callable[..., Any]) -> bool:
    return not (is_async(function) or inspect.isasyncgenfunction(function))


def _kind(*streams: bool) -> str:
    """Return grpcio's name for a kind of call, such as "unary_stream", given whether each direction streams."""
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


def _copied_stream(responses: Any) -> Any:
    def generate() -> Iterator[Any]:
        try:
            yield from map(_copied, responses or ())
        finally:
            if hasattr(responses, "close"):
                responses.close()

    # A sync wrapper can return the stream of an async method. `send` in `ServicerMethod.stream` copies those responses.
    return responses if isinstance(responses, AsyncIterable) else generate()


async def _as_stream(request: Any) -> AsyncIterator[Any]:
    yield request


async def _write_all(responses: AsyncIterator[Any], context: ServicerContext) -> None:
    async with aclosing(responses) as items:
        async for item in items:
            await context.write(item)


def _complete_after(turns: int, future: asyncio.Future[None]) -> None:
    """Complete a future after a number of event loop iterations, unless it has been cancelled."""
    if turns:
        future.get_loop().call_soon(_complete_after, turns - 1, future)
    elif not future.done():
        future.set_result(None)


async def _stop_handler(task: asyncio.Task[Any], context: ServicerContext) -> None:
    """Cancel a handler that is still running, and wait for its thread."""
    if not _cancel(task):
        return
    if context._read_error is None:
        await wait_for_abandoned(task)
    else:
        # A servicer may read its requests in a second thread. If that has failed, the handler may wait for it forever,
        # so the call ends now, and only a shutdown waits for the handler.
        context._dispatcher.background.track(task)


def _cancel(task: asyncio.Task[Any]) -> bool:
    """Cancel a task, and keep asyncio from logging its exception. Returns False if it has already ended."""
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task.cancel()
