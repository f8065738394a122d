"""The dispatcher runs the calls of a server: limits, tasks, deadlines, cancellation, memory, and counts.

It knows no frames, connections or bytes. `Dispatcher.run` runs every call except the small unary ones that the compiled
core takes, and those end here too unless they return a small result.
"""

from __future__ import annotations

import asyncio
import contextvars
from asyncio import Task
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rpcfw._core.budget import Budget
from rpcfw._core.call import Call, enter_call
from rpcfw._core.codec import MessageError
from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.metadata import NO_METADATA, Metadata, pack_metadata
from rpcfw._core.observers.observation import Observation, code_of
from rpcfw._core.observers.observer import Observer, Side
from rpcfw._core.observers.server import ServerObservers
from rpcfw._core.reflection import DESCRIBE
from rpcfw._core.runtime.deadlines import Deadlines
from rpcfw._core.runtime.exits import end_process, ends_process
from rpcfw._core.speedups import Counts
from rpcfw._protocols.dispatcher.context import ServerContext
from rpcfw._protocols.dispatcher.gate import Gate
from rpcfw._protocols.dispatcher.methods import ServedMethod
from rpcfw._protocols.dispatcher.outcomes import is_redirect, is_refusal, outward, told
from rpcfw._protocols.dispatcher.tasks import HandlerTask, drop, has_begun, task_starter
from rpcfw.errors import Code, RpcError

Read = Callable[[ServedMethod], Sequence[Any]]
"""Gives the arguments for a call of a method, in the order of its signature; what it raises refuses the call."""


class Dispatcher(Counts):
    """Runs the calls of one server. `Server` makes it, and hands it to each `ServerProtocol`.

    Args:
        budget: memory for large messages, arriving or being handled.
        settings: the sizes that this server accepts; a protocol keeps to them where it reads messages itself.
        max_running: handlers running at a time, counted until they have really ended.
        observers: are told of each call, and of each request that is refused.
        dev: tell callers the text and the traceback of unexpected errors.

    Attributes:
        methods: what is served, by path: ``shop.Orders/get``.
        gate: says who may learn why a request is refused.
        draining: the server is shutting down. Calls that still arrive are served,
        stopped: until the grace is over.
        running: handlers running now.
        served: handlers that have ended.
        refused: calls whose handler never ran.
    """

    __slots__ = ("_calls", "_deadlines", "budget", "dev", "draining", "gate", "methods",
                 "observers", "refused", "settings", "stopped")  # fmt: skip

    def __init__(
        self,
        budget: Budget,
        settings: ConnectionLimits,
        *,
        max_running: int,
        observers: Sequence[Observer] = (),
        dev: bool = False,
    ) -> None:
        self.budget = budget
        self.settings = settings
        self.max_running = max_running
        self.observers = ServerObservers(observers)
        self.dev = dev
        self.methods: Mapping[str, ServedMethod] = {}
        self.gate = Gate(())
        self.draining = self.stopped = False
        self.running = self.served = self.refused = 0
        self._calls: dict[int, ServerContext] = {}  # that came by `dispatch`
        self._deadlines: Deadlines | None = None

    # for any protocol

    def dispatch(
        self,
        context: ServerContext,
        path: str,
        read: Read,
        *,
        timeout_s: float | None = None,
        metadata: Metadata | bytes = NO_METADATA,
    ) -> Task[None] | None:
        """Run a method, or refuse to. Either way `context` is told what comes of it.

        Args:
            context: of this call alone.
            path: of the method, ``shop.Orders/get``.
            read: gives its arguments, such as ``lambda method: method.arguments({"order_id": 7})``.
            timeout_s: seconds until the handler is cancelled; None for never.
            metadata: of the request: lower-case names to text or bytes, or the same as a msgpack map.

        Returns:
            The task of the call, which never fails; None when it was refused. End it by `cancel`, not by itself.
        """
        method, packed, variables = self.methods.get(path), b"", contextvars.copy_context()
        try:
            packed = self._pack(metadata)
            if method is None:
                raise RpcError(Code.UNIMPLEMENTED, f"there is no method {path!r} here", executed=False)
            if self.stopped:
                raise RpcError(Code.UNAVAILABLE, "the server has shut down; call another one")
            if self.running >= self.max_running:
                raise self.overload()
            arguments = tuple(variables.run(self._read, method, read))
        except RpcError as error:
            error.executed = False

            def tell(error: RpcError) -> None:
                context.fail(method, error, refused=True)
                context.finish()

            self.explain(context, path if method is None else method, packed, error, tell)
            return None
        loop = asyncio.get_running_loop()
        self._calls[id(context)] = context
        if timeout_s is not None:
            context.deadline = loop.time() + timeout_s
            self._timers().watch(context.deadline)
        call = Call(method.spec, arguments, context.deadline, packed, None, context)
        self.observe(context, call)
        self.running += 1
        if loop.get_task_factory() is None:
            task = task_starter(loop)(
                self.run(context, method, call), loop=loop, name=path, context=variables
            )
        else:
            task = variables.run(self._start_by_factory, context, method, call)
        if not context.ended:
            context.task = task
        return task

    def cancel(self, context: ServerContext, *, insist: bool = False) -> None:
        """Cancel a call's handler: its caller has given up. Once, so that the handler's own end is not cut short.

        Args:
            context: of the call; may have ended.
            insist: cancel it again: its grace is over.
        """
        task = context.task
        if not task or (context.cancelled and not insist):
            return
        context.cancelled = True
        if isinstance(task, HandlerTask) and not has_begun(task):
            drop(task)
            self.finish(context)
        else:
            task.cancel()

    def hold(self, context: ServerContext, size: int) -> None:
        """Count a large message against the server's memory until its call has ended.

        Raises RpcError RESOURCE_EXHAUSTED when too little is left.
        """
        if not self.budget.take(size):
            raise self.no_memory()
        context.held += size

    def start(self) -> None:
        """The server begins to listen. From here on the dispatcher has a timer, in the context of the server."""
        self._timers()

    @property
    def is_busy(self) -> bool:
        """Whether a call runs that came by `dispatch`."""
        return bool(self._calls)

    async def idle(self) -> None:
        """Wait until no call runs that came by `dispatch`."""
        while self._calls:
            await asyncio.wait([context.task for context in self._calls.values() if context.task])

    def cut_off(self) -> None:
        """The grace is over: cancel all calls that came by `dispatch`; their callers get UNAVAILABLE."""
        self.stopped = True
        for context in list(self._calls.values()):
            self.cancel(context, insist=True)

    def close(self) -> None:
        """The server has ended, and with it all calls."""
        self.gate.close()
        if self._deadlines is not None:
            self._deadlines.close()

    # for protocols that open calls themselves

    def refuse(self, path: str, peer: str, error: RpcError, *, known: bool = True) -> None:
        """Count a request that is refused before there is a call, and tell observers of it."""
        self.refused += 1
        if self.observers:
            self.observers.refuse(path, peer, error, known=known)

    def explain(
        self,
        context: ServerContext,
        asked: ServedMethod | str,
        metadata: bytes,
        error: RpcError,
        send: Callable[[RpcError], None],
    ) -> None:
        """Refuse a request for a method, or for the name of none: tell its caller why, or that it has to log in first.

        Observers are told the same.
        """
        # who may ask for descriptions may also learn that a method does not exist
        spec, path = (DESCRIBE, asked) if isinstance(asked, str) else (asked.spec, asked.spec.path)

        def tell(error: RpcError) -> None:
            self.refuse(path, context.peer, error, known=not isinstance(asked, str))
            send(error)

        if self.gate.is_open_to(error):
            tell(error)
            return
        self.gate.tell(Call(spec, (), context.deadline, metadata, None, context), error, tell)

    def overload(self) -> RpcError:
        """Why a call is refused when as many handlers run as may."""
        what = f"{self.max_running:,} handlers run on this server, which is its limit"
        return _refusal(f"{what}; try again later or another server")

    def no_memory(self) -> RpcError:
        """Why a call is refused when its message would take more memory than the server gives them."""
        budget = self.budget
        return _refusal(
            f"large messages hold {budget.used:,} of the {budget.limit:,} bytes this server gives them; try again later"
        )

    def observe(self, context: ServerContext, call: Call) -> None:
        """Have observers see a call, if there are any."""
        observers = self.observers
        if observers:
            context.observation = Observation(
                call,
                Side.SERVER,
                observers.clock(),
                0.0,
                context.peer,
                0,
                context.request_bytes,
                observers=observers,
            )

    async def run(self, context: ServerContext, method: ServedMethod, call: Call) -> None:
        """A call's task: run the handler, and have the context send what comes of it. Counted in `running` before."""
        enter_call(call)  # here, in the task's own context, which ends with it
        try:
            if context.observation is not None:
                context.observation.begin()
            try:
                function = method.function
                result = await (function(*call.arguments) if function is not None else method.handler(call))
                sending = context.reply(method, result)
                if sending is not None:
                    await sending
            except BaseException as error:
                if self.failed(context, method, error):
                    raise
            if context.held:
                if context.observation is not None:
                    context.observation.replied()
                await context.until_sent()
        finally:
            self.finish(context)

    def failed(self, context: ServerContext, method: ServedMethod, error: BaseException) -> bool:
        """A handler has raised: tell its caller. Returns whether the error is to be raised further."""
        is_refused = method.guarded and not context.begun and is_refusal(error)
        self.refused += is_refused
        is_refused = is_refused or is_redirect(error)
        loop = asyncio.get_running_loop()
        is_late = isinstance(error, asyncio.CancelledError) and loop.time() >= context.deadline
        if is_refused and isinstance(error, RpcError):
            answer: Exception = outward(method.spec.path, error, error, dev=self.dev)
        elif is_late:
            message = f"{method.spec.path}: the handler was cancelled at its deadline"
            answer = RpcError(Code.DEADLINE_EXCEEDED, message, executed=True)
        elif self.stopped and isinstance(error, asyncio.CancelledError):
            answer = RpcError(
                Code.UNAVAILABLE, f"{method.spec.path}: the server has shut down", executed=True
            )
        else:
            answer = told(method.codec, error, dev=self.dev)
        if context.observation is not None:
            is_stopped = method.guarded and not context.begun and isinstance(error, RpcError)
            context.observation.fail(error, code_of(answer), refused=is_refused or is_stopped)
        context.fail(method, answer, refused=is_refused)
        if ends_process(error):
            end_process(loop, error)
            return False
        return not isinstance(error, Exception | asyncio.CancelledError | SystemExit | KeyboardInterrupt)

    def finish(self, context: ServerContext) -> None:
        """A handler has ended, or will never begin."""
        # the task's context holds the call: a reference cycle, which only the collector would free
        context.task = None
        self.running -= 1
        self.served += 1
        if context.held:
            self.budget.give(context.held)
            context.held = 0
        if self._calls:
            self._calls.pop(id(context), None)
        if (seen := context.observation) is not None:
            context.observation = None  # it may have an error, whose frames have the context
            seen.end()
        context.finish()

    def _start_by_factory(self, context: ServerContext, method: ServedMethod, call: Call) -> Task[None]:
        """Start a call through the loop's task factory, which libraries such as Sentry use to isolate tasks."""
        run = self.run(context, method, call)

        def end_if_not_run(_: object = None) -> None:
            if not context.ended:  # the task was cancelled before its first step, or the factory failed
                run.close()
                self.failed(context, method, asyncio.CancelledError())
                self.finish(context)

        try:
            task = asyncio.get_running_loop().create_task(run)
        except BaseException:
            end_if_not_run()
            raise
        if isinstance(task, Task):
            task.set_name(method.path)
        task.add_done_callback(end_if_not_run)
        return task

    def _read(self, method: ServedMethod, read: Read) -> Sequence[Any]:
        try:
            return read(method)
        except RpcError:
            raise
        except Exception as error:
            problem = error if isinstance(error, MessageError) else f"{type(error).__name__}: {error}"
            raise RpcError(Code.INVALID_ARGUMENT, f"{method.spec.path}: {problem}") from error

    def _pack(self, metadata: Metadata | bytes) -> bytes:
        packed = metadata if isinstance(metadata, bytes) else pack_metadata(metadata)
        limit = self.settings.max_metadata_bytes
        if len(packed) > limit:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED, f"metadata of {len(packed):,} bytes is over the limit of {limit:,}"
            )
        return packed

    def _timers(self) -> Deadlines:
        if self._deadlines is None:
            loop = asyncio.get_running_loop()
            self._deadlines = Deadlines(loop, self._deadlines_of_calls, self._expire)
        return self._deadlines

    def _deadlines_of_calls(self) -> list[tuple[int, float]]:
        return [(key, context.deadline) for key, context in self._calls.items() if not context.cancelled]

    def _expire(self, key: int) -> None:
        self.cancel(self._calls[key])


def _refusal(message: str) -> RpcError:
    return RpcError(Code.RESOURCE_EXHAUSTED, message, executed=False)
