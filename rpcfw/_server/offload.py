"""Runs blocking code in a thread, and CPU-bound code in another process.

Arguments and results are passed to other processes as encoded messages. The pool itself never unpickles user objects,
so they cannot break it.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import BrokenExecutor, Executor, ThreadPoolExecutor
from types import CoroutineType
from typing import Any, NamedTuple, ParamSpec, TypeVar

from rpcfw._core.call import Call, Handler
from rpcfw._core.codec import MessageError
from rpcfw._core.interface import MethodSpec, Offload, blocking_of, is_async, mark_blocking, specs_of
from rpcfw._core.method_codec import MethodCodec, codec_of
from rpcfw._core.runtime.exits import EXITS, ordinary
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.dispatcher.outcomes import declared_as, how_to_declare
from rpcfw._protocols.native.failures import pack_failure, unpack_failure
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._server.object_copy import ObjectCopy
from rpcfw.errors import Code, InterfaceError, Origin, RpcError

logger = get_logger("rpcfw")

P = ParamSpec("P")
T = TypeVar("T")


class Executors:
    """The thread pool and process pool of a server. Each is created on first use.

    Args:
        threads: the maximum number of threads.
        processes: the maximum number of processes.
    """

    def __init__(self, threads: int, processes: int) -> None:
        self._sizes = threads, processes
        self._threads: ThreadPoolExecutor | None = None
        self._processes: Executor | None = None
        self._reservations = asyncio.Semaphore(threads or 32)  # None means the executor's default, at most 32
        self._unreserved: list[Executor] = []
        self._closed = self._has_warned = False
        self._objects: dict[int, object] = {}
        self._copies: dict[int, ObjectCopy] = {}

    def add_object(self, served: object) -> int:
        """Register a service instance whose methods run in worker processes, and return the key that identifies it."""
        self._objects[id(served)] = served
        return id(served)

    def copy_objects(self) -> None:
        """Take a snapshot of each registered service instance, so that all workers start with the same state."""
        self._copies = {key: ObjectCopy.of(served) for key, served in self._objects.items()}

    def copy_of(self, key: int) -> ObjectCopy:
        """Return the snapshot from which a worker process recreates a service instance."""
        if key not in self._copies:
            self.copy_objects()
        return self._copies[key]

    def threads(self) -> Executor:
        """Return the thread pool."""
        if self._threads is None:
            self._check_open()
            self._threads = ThreadPoolExecutor(self._sizes[0], thread_name_prefix="rpcfw-handler")
        return self._threads

    @contextlib.asynccontextmanager
    async def reserve_thread(self) -> AsyncIterator[Executor]:
        """Wait for a thread that only the caller uses. There are as many of these as the pool has threads."""
        if self._reservations.locked() and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "calls are waiting because all threads for sync dependencies are in use; increase "
                "Limits.threads, or use async providers"
            )
        async with self._reservations:
            self._check_open()
            idle = self._unreserved
            thread = idle.pop() if idle else ThreadPoolExecutor(1, thread_name_prefix="rpcfw-dependency")
            try:
                yield thread
            finally:
                if self._closed:
                    thread.shutdown(wait=False)
                else:
                    idle.append(thread)

    def processes(self) -> Executor:
        """Return the process pool."""
        if self._processes is None:
            self._check_open()
            from concurrent.futures import ProcessPoolExecutor  # imported here, as few servers need it

            from rpcfw._server.pool_process import PoolContext

            self._processes = ProcessPoolExecutor(self._sizes[1], mp_context=PoolContext())
        return self._processes

    def replace(self, broken: Executor) -> None:
        """Discard a broken process pool, so that the next call creates a new pool. Repeated calls do nothing."""
        if broken is self._processes:
            self._processes = None
            broken.shutdown(wait=False)

    def close(self) -> None:
        """Stop accepting work, without waiting for running work to finish."""
        self._closed = True
        for executor in (self._threads, self._processes, *self._unreserved):
            if executor is not None:
                executor.shutdown(wait=False, cancel_futures=True)

    def _check_open(self) -> None:
        if self._closed:
            raise RpcError(Code.UNAVAILABLE, "the server has shut down")


def in_thread(function: Callable[P, T]) -> Callable[P, CoroutineType[Any, Any, T]]:
    """Decorate a blocking method so that it runs in a thread and can be awaited.

    A server also runs an undecorated `def` method in a thread. The decorator additionally lets type checkers know that
    the stub's method must be awaited, and that the method implements an `async def` of an interface.

    Example:
        ```python
        @rpcfw.in_thread
        def read(self, path: str) -> str: ...
        ```
    """
    return _offloaded(function, "thread")


def in_process(function: Callable[P, T]) -> Callable[P, CoroutineType[Any, Any, T]]:
    """Decorate a CPU-bound method so that the server runs it in another process.

    The decorated method can be awaited. If you call it directly on the object, without a server, it runs in a thread.

    Example:
        ```python
        @rpcfw.in_process
        def factorize(self, number: int) -> list[int]: ...
        ```
    """
    return _offloaded(function, "process")


def _offloaded(function: Callable[P, T], offload: Offload) -> Callable[P, CoroutineType[Any, Any, T]]:
    if is_async(function):
        raise InterfaceError(
            f"@rpcfw.in_{offload} cannot decorate {getattr(function, '__qualname__', function)} because it is "
            "an async function; define it with `def`, or remove the decorator"
        )

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> T:
        work = functools.partial(contextvars.copy_context().run, function, *args, **kwargs)
        result: T = await run_in_thread(None, work)
        return result

    mark_blocking(run, function, offload)
    made: Any = run
    return made  # type: ignore[no-any-return]  # a CoroutineType to pyright, a Coroutine to mypy


def with_keywords(function: Callable[..., Any], method: MethodSpec) -> Callable[..., Any]:
    """Wrap a function so that its keyword-only arguments can be passed positionally."""
    blocking = blocking_of(function)
    if blocking is not None:
        function, _ = blocking
    positional = sum(not parameter.keyword_only for parameter in method.parameters)
    keywords = [parameter.name for parameter in method.parameters[positional:]]
    if not keywords:
        return function

    def call_with_keywords(*arguments: Any) -> Any:
        return function(*arguments[:positional], **dict(zip(keywords, arguments[positional:], strict=True)))

    return call_with_keywords


def thread_handler(call_it: Callable[..., Any], executors: Executors) -> Handler:
    """Return a handler that runs a function in a thread."""

    async def handle_in_thread(call: Call) -> Any:
        context = contextvars.copy_context()
        work = functools.partial(context.run, call_it, *call.arguments)
        result = await run_in_thread(executors.threads(), work, call)
        # A decorator may have hidden a coroutine function.
        return await result if isinstance(result, Awaitable) else result

    return handle_in_thread


async def run_in_thread(executor: Executor | None, work: Callable[[], Any], call: Call | None = None) -> Any:
    """Run `work` in a thread. If the call is cancelled, wait for `work` if it has started, or skip it otherwise.

    As a result, a handler counts as running until its thread has finished.
    """
    given_up = False

    def work_unless_given_up() -> Any:
        try:
            return None if given_up else work()
        except EXITS as error:
            raise ordinary(error) from error

    future = asyncio.get_running_loop().run_in_executor(executor, work_unless_given_up)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        given_up = True
        if call is not None:
            future.add_done_callback(functools.partial(_discard_result, call))
        await asyncio.wait([future])
        if not future.cancelled():
            future.exception()
        raise


def _discard_result(call: Call, future: asyncio.Future[Any]) -> None:
    """Release the objects in the result of a cancelled call, by encoding a reply that is never sent."""
    exchange = call.server_context
    if isinstance(exchange, ServerExchange) and exchange.codec.has_references and not future.cancelled():
        with contextlib.suppress(Exception):  # the call has already failed
            exchange.codec.result.encode(future.result())


def process_handler(implementation: Any, method: MethodSpec, executors: Executors) -> Handler:
    """Return a handler that runs a method in another process, on a copy of the service instance.

    Raises InterfaceError if the other process cannot import the class.
    """
    cls, codec = type(implementation), codec_of(method)
    if "<locals>" in cls.__qualname__:
        raise InterfaceError(
            f"{cls.__qualname__}.{method.attribute}: offload='process' requires a class defined at module level"
        )
    where = _Where(executors.add_object(implementation), method.service, method.name)

    async def handle_in_process(call: Call) -> Any:
        data = codec.encode_arguments(call.arguments)
        outcome = await _in_process(executors, where, data, method.path)
        if outcome.needs_copy:
            with_copy = where._replace(copy=executors.copy_of(where.key))
            outcome = await _in_process(executors, with_copy, data, method.path)
        if outcome.result is not None:
            return _decoded(codec, outcome.result)
        if outcome.error is not None:
            error = unpack_failure(codec, outcome.error, refused=False)
            if isinstance(error, RpcError):
                error.origin = Origin.LOCAL  # the other process is a part of this server
            raise error
        raise outcome.failure()

    return handle_in_process


async def _in_process(executors: Executors, where: _Where, data: bytes, path: str) -> _Outcome:
    pool, loop = executors.processes(), asyncio.get_running_loop()
    try:
        future = loop.run_in_executor(pool, _run_in_process, where, data)
    except BrokenExecutor:  # it broke while idle, so no call is lost
        executors.replace(pool)
        pool = executors.processes()
        future = loop.run_in_executor(pool, _run_in_process, where, data)
    try:
        return await future
    except BrokenExecutor as error:
        executors.replace(pool)
        raise RpcError(
            Code.UNAVAILABLE,
            f"{path}: a worker process terminated unexpectedly. It may have been killed, run out of memory or "
            "called os._exit(). Also check that the main script has an `if __name__ == '__main__':` guard. The "
            "next call starts a new process pool",
        ) from error


class _Where(NamedTuple):
    """Identifies the service instance and method that a worker process should call.

    A snapshot of the instance is only included if the worker does not have the instance yet.
    """

    key: int
    service: str
    method: str
    copy: ObjectCopy | None = None


class _Outcome(NamedTuple):
    """The outcome of a call in another process.

    It holds an encoded result, an encoded error for the caller, or the name, text and traceback of another exception.
    """

    result: bytes | None = None
    error: bytes | None = None
    name: str = ""
    text: str = ""
    trace: str = ""
    needs_copy: bool = False

    def failure(self) -> Exception:
        """Return an exception with the remote exception's name and message, and the remote traceback as its cause."""
        failure: Exception = type(self.name, (Exception,), {})(self.text)
        failure.__cause__ = _RemoteTraceback(self.trace)
        return failure


class _RemoteTraceback(Exception):
    """A traceback from another process."""

    def __str__(self) -> str:
        return f"in another process:\n{self.args[0]}"


_restored: dict[int, Any] = {}
"""The service instances that have been recreated in this worker process, by key."""


def _run_in_process(where: _Where, data: bytes) -> _Outcome:
    """Call the method inside a pool process. Never raises an exception."""
    codec: MethodCodec | None = None
    try:
        if where.key not in _restored:
            if where.copy is None:
                return _Outcome(needs_copy=True)
            _restored[where.key] = where.copy.restore()
        worker = _restored[where.key]
        spec = next(spec for spec in specs_of(worker) if spec.name == where.service)
        method = spec.methods[where.method]
        codec = codec_of(method)
        result = with_keywords(getattr(worker, method.attribute), method)(*codec.arguments.decode(data))
        if isinstance(result, Awaitable):
            result = asyncio.run(_awaited(result))
        return _Outcome(result=_encoded(codec, result))
    except BaseException as error:  # even SystemExit, which would otherwise be pickled
        if codec is not None and (isinstance(error, RpcError) or declared_as(codec, error) is not None):
            return _Outcome(error=pack_failure(codec, error, dev=False))
        trace = "".join(traceback.format_exception(error))
        return _Outcome(name=type(error).__name__, text=_text(error) + how_to_declare(error), trace=trace)


async def _awaited(result: Awaitable[Any]) -> Any:
    return await result


def _encoded(codec: MethodCodec, result: Any) -> bytes:
    try:
        encoded = codec.result.encode(result)
    except Exception as error:
        raise _misfit(codec, codec.result.encoding_error(error, result)) from error
    return encoded if isinstance(encoded, bytes) else b"".join(encoded)


def _decoded(codec: MethodCodec, data: bytes) -> Any:
    try:
        return codec.result.decode(data)
    except Exception as error:
        raise _misfit(codec, codec.result.decoding_error(error, data)) from error


def _misfit(codec: MethodCodec, problem: MessageError) -> RpcError:
    return RpcError(
        Code.INTERNAL, f"{codec.path}: the result does not match the declared return type: {problem.summary}"
    )


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception as problem:
        return f"failed to convert the exception to a string: {type(problem).__name__}"
