"""Background work that starts after a reply, and the shutdown notification for long-lived handlers."""

import asyncio
import contextvars
import functools
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from rpcfw._core.call import background_metadata, detached, incoming_metadata, serving
from rpcfw._core.interface import is_async
from rpcfw._core.results import context_of
from rpcfw._core.runtime.exits import ends_process
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._protocols.calls.stub import Stub
from rpcfw._protocols.dispatcher import Dispatcher, ServerContext
from rpcfw._server.offload import run_in_thread

logger = get_logger("rpcfw")


_background_dispatcher: contextvars.ContextVar[Dispatcher | None] = contextvars.ContextVar(
    "rpcfw_work", default=None
)
"""The dispatcher of the server whose background work is running in this context."""
request_tasks: contextvars.ContextVar[set[asyncio.Task[Any]]] = contextvars.ContextVar("rpcfw_request_tasks")
"""The unfinished tasks that `AsgiApp` awaits for the current request. Only set if shutdown would not wait for them."""


class Background:
    """Runs the background work of one server.

    Blocking functions have their own thread pool, so that a backlog cannot delay blocking handlers.

    Attributes:
        shutting_down: Set when the server starts to shut down.
    """

    def __init__(self, threads: int) -> None:
        self.shutting_down = asyncio.Event()
        self._max_threads = threads
        self._threads: ThreadPoolExecutor | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}  # ordered, to keep simulations deterministic
        self._is_stopped = False

    @property
    def running(self) -> int:
        """The number of functions that have not ended."""
        return len(self._tasks)

    def start(self, work: functools.partial[Any], name: str) -> None:
        """Run a function in a new task."""
        if self._is_stopped:
            logger.warning("%s was not started because the server has shut down", name)
            return
        task = asyncio.get_running_loop().create_task(self._run(work, name), name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        _add_to_request(task)

    def track(self, task: asyncio.Task[None]) -> None:
        """Make a graceful shutdown wait for a task that was created elsewhere, and cancel it after the grace period.

        Use this for work that can outlive the call that started it, such as a batch of a `batched` method.
        """
        if task not in self._tasks:
            self._tasks[task] = None
            task.add_done_callback(lambda _: self._tasks.pop(task, None))

    def exempt_current_task(self) -> None:
        """Stop tracking the current task. Work that shuts the server down must not wait for itself."""
        if (task := asyncio.current_task()) is not None:
            self._tasks.pop(task, None)

    async def idle(self) -> None:
        """Wait until all work has ended, including work that starts in the meantime."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def stop(self) -> None:
        """Cancel all work, and start no more."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    async def _run(self, work: functools.partial[Any], name: str) -> None:
        # Let the reply go first. A protocol may have scheduled its write after this task.
        await asyncio.sleep(0)
        try:
            # A stub's method returns an awaitable and needs the event loop, even if it is not an `async def`.
            if is_async(work.func) or isinstance(getattr(work.func, "__self__", None), Stub):
                result = work()
            else:
                self._threads = self._threads or ThreadPoolExecutor(self._max_threads, "rpcfw-background")
                in_context = functools.partial(contextvars.copy_context().run, work)
                result = await run_in_thread(self._threads, in_context)
            if inspect.isawaitable(result):
                await result
        except (Exception, SystemExit) as error:
            if ends_process(error):
                raise
            counting_repeats(logger, name, error).error(
                "%s failed with %s", name, type(error).__name__, exc_info=error
            )

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if task.cancelled():
            logger.warning("%s was cancelled before it finished", task.get_name())


def after_reply[**P](function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Call a function in the background once the current call has succeeded. If the call fails, it is not called.

    An async function runs in its own task, and any other function in a thread. The call's deadline and cancellation do
    not apply to it, but `Propagate`, `PropagatePriority` and `OnBehalf` still forward the call's metadata and caller.
    Its exceptions are logged, and a graceful shutdown waits for it during the grace period.

    Example:
        ```python
        async def place(self, order: Order) -> None:
            rpcfw.after_reply(send_confirmation, order.email)
        ```

    Raises:
        LookupError: Called outside a server's handler or background work.
        TypeError: `function` is not callable, or is a generator function.
    """
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise TypeError(
            f"after_reply() expects a function, got {function!r}; use after_reply(send, order) instead of "
            "after_reply(send(order))"
        )
    work = functools.partial(function, *args, **kwargs)
    name = getattr(work.func, "__qualname__", type(work.func).__qualname__)
    if inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError(f"after_reply() cannot run the generator function {name}; remove its `yield`")
    context, dispatcher, background = _current_server("after_reply")
    origin = f" of {call.method.path}" if (call := serving()) else ""
    with detached():
        variables = contextvars.copy_context()
    variables.run(_background_dispatcher.set, dispatcher)
    # `OnBehalf` forwards the caller unless this is None, as it is in work that has used `detached`.
    variables.run(background_metadata.set, incoming_metadata() if call else background_metadata.get())

    def start() -> None:
        variables.run(background.start, work, f"the background work {name}{origin}")

    dispatcher.run_on_loop(functools.partial(_start_after, context, start))


def _start_after(context: ServerContext | None, start: Callable[[], None]) -> None:
    """Call `start` when the call succeeds, or now if there is no call in progress."""
    if context is None:
        start()
        return
    # After a call has ended, `IdempotencyCache` may keep its handler running for a retry. That handler can still fail.
    is_kept_for_retry = context.after_reply is not None and context.after_reply.is_held
    if context.ended and not is_kept_for_retry:
        start()
    else:
        context.pending_work().starts.append(start)
        # The handler's task starts the work when it ends, which can be after the response. An eager handler
        # has no `context.task` until it first suspends.
        _add_to_request(context.task or asyncio.current_task())


def _add_to_request(task: asyncio.Task[Any] | None) -> None:
    """Add a task to `request_tasks`, if that is set."""
    tasks = request_tasks.get(None)
    if tasks is not None and task is not None:
        tasks.add(task)
        task.add_done_callback(tasks.discard)


async def wait_for_shutdown() -> None:
    """Wait until the server that runs the current call starts to shut down.

    Use this to end a long-lived stream, which would otherwise delay the shutdown for the whole grace period.

    Example:
        ```python
        shutdown = asyncio.create_task(rpcfw.wait_for_shutdown())
        shutdown.add_done_callback(lambda _: queue.put_nowait(None))
        ```

    Raises:
        LookupError: Called outside a server's handler or background work.
    """
    _, _, background = _current_server("wait_for_shutdown")
    await background.shutting_down.wait()


async def is_handler_task(dispatcher: Dispatcher) -> bool:
    """Return whether the current task runs one of a dispatcher's calls. Tasks that a handler has started do not."""
    context, own = _locate()
    if context is None or own is not dispatcher:
        return False
    if context.task is False:  # a handler that starts eagerly only gets its task when it first suspends
        await asyncio.sleep(0)
    return context.task is asyncio.current_task()


def _locate() -> tuple[ServerContext | None, Dispatcher | None]:
    """Return the context of the current call and the dispatcher that runs this code, as far as they exist."""
    context: ServerContext | None = context_of(serving())
    # Background work has no current call, so `after_reply` sets `_background_dispatcher` for it.
    return (None, _background_dispatcher.get()) if context is None else context.locate()


def _current_server(caller: str) -> tuple[ServerContext | None, Dispatcher, Background]:
    """Return the context of the current call, if there is one, and the parts of the server that runs this code."""
    context, dispatcher = _locate()
    if dispatcher is None or not isinstance(dispatcher.background, Background):
        raise LookupError(
            f"{caller}() can only be called in a server's handler or background work, and not in an "
            "@in_process method, a client's callback or a @batched method (a batch has no current call)"
        )
    return context, dispatcher, dispatcher.background
