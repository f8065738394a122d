"""Times how long a server's call waits for a thread, a process or a limiter, and reports that to the observers."""

import abc
import contextlib
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from rpcfw._core.call import Call
from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observer import Observer
from rpcfw._core.results import context_of

type Pool = Literal["thread", "reserved_thread", "servicer_thread", "process", "limiter"]


class PoolUse(NamedTuple):
    """The number of workers in a pool, of those that are busy, and of the calls that wait for one."""

    size: int
    busy: int
    waiting: int


class WaitCounter(Observer, abc.ABC):
    """A built-in observer that records the waits of all calls, including those that it only counts."""

    @abc.abstractmethod
    def waited(self, method: MethodSpec, pool: Pool, waited_s: float) -> None:
        """Record one wait. This must not raise."""


class Wait:
    """One wait of a call. It begins when it is created, and is reported when its `with` block exits."""

    def __init__(self, call: Call, pool: Pool, context: Any, observers: Any) -> None:
        self._method = call.method
        self._pool: Pool = pool
        self._context = context
        self._observers = observers
        self._began_at: float = observers.clock()
        self._ended_at: float | None = None

    def end(self) -> None:
        """End the wait before the block exits, because a worker has started. This may run in any thread."""
        self._ended_at = self._observers.clock()

    def report(self) -> None:
        """Add the wait to the call's observation and to the metrics."""
        ended_at = self._observers.clock() if self._ended_at is None else self._ended_at
        waited_s = ended_at - self._began_at
        for counter in self._observers.wait_counters:
            counter.waited(self._method, self._pool, waited_s)
        if (seen := self._context.observation) is not None:
            seen.waits += ((self._pool, waited_s),)

    def __enter__(self) -> Wait:
        return self

    def __exit__(self, *error: object) -> None:
        self.report()


class TimedWork:
    """A function for the process pool, whose start ends a wait."""

    def __init__(self, function: Callable[..., Any], wait: Wait) -> None:
        self.function = function
        self.wait = wait

    def __call__(self, *arguments: Any) -> Any:
        self.wait.end()
        return self.function(*arguments)


def begin_wait(call: Call | None, pool: Pool) -> Wait | None:
    """Begin a wait, or return None unless the call's server has metrics or records a span for it."""
    if call is None or (context := context_of(call)) is None:
        return None
    _, dispatcher = context.locate()
    if dispatcher is None or not dispatcher.observers.times_waits:
        return None
    is_observed = context.observation is not None and context.observation.begun
    if not is_observed and not dispatcher.observers.wait_counters:
        return None
    return Wait(call, pool, context, dispatcher.observers)


def waiting(call: Call | None, pool: Pool) -> contextlib.AbstractContextManager[Wait | None]:
    """Return a context manager that times its block as a wait, if `begin_wait` would."""
    return begin_wait(call, pool) or contextlib.nullcontext()
