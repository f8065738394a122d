"""A client's observers as handlers in its stack: one at the top for calls, one below the middleware for attempts.

Which handlers these are depends on whether the observers count, skip, or want to see every call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rpcfw._core.call import Call, Handler, Recover, RetryableHandler, retryable
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.observers.abilities import counter_of, counts, skips, with_skipping
from rpcfw._core.observers.observation import (
    Observers,
    code_of,
    exact_clock,
    observed_attempts,
    observed_calls,
)
from rpcfw._core.observers.observer import CallCounter, Observer, Side
from rpcfw._core.speedups.choice import calls
from rpcfw.errors import RpcError

_MAX_COUNTERS = 10_000
"""A client calls declared methods, so this is a bound for the unforeseen only."""


class ClientObservers:
    """The observers of a client, built into its stack of handlers.

    Args:
        observers: all of them.
    """

    def __init__(self, observers: Sequence[Observer]) -> None:
        wanting = [observer for observer in observers if {Side.CLIENT, Side.ATTEMPT} & set(observer.sides)]
        self._counting = next(
            (observer for observer in wanting if counts(observer) and Side.CLIENT in observer.sides), None
        )
        self._told = [observer for observer in wanting if observer is not self._counting]
        self._all_skip = bool(self._told) and all(map(skips, self._told))
        self._peer = ""

    def around_attempts(self, handler: Handler, peer: str) -> Handler:
        """The handler below all middleware, with what sees the attempts.

        Args:
            handler: makes them.
            peer: the address that all go to, if there is only one.
        """
        self._peer = peer
        if not self._all_skip:
            return observed_attempts(handler, with_skipping(self._told), peer)
        told = observed_attempts(handler, self._told, peer)
        return handler if told is handler else _Attempts(handler, told)

    def around_calls(self, handler: Handler) -> Handler:
        """The top of the stack, with what sees the calls."""
        told = handler
        if self._all_skip:
            told = _unless_skipped(handler, observed_calls(handler, self._told), self._skip)
        elif self._told:
            told = observed_calls(handler, with_skipping(self._told))
        if self._counting is None:
            return told
        counting = _Counting(
            self._counting, observed_calls(handler, with_skipping([self._counting, *self._told]))
        )
        top = counting.around(told)
        if calls is not None and type(told) is calls.Retrying:
            top = calls.Choice(top, counting.unary, told)
        return top

    def _skip(self, call: Call) -> Call | None:
        for observer in self._told:
            try:
                given = observer.skip(call)
            except Exception:  # which is logged when it is told of the call, and fails again
                return None
            if given is None:
                return None
            call = given
        return call


def _unless_skipped(passing: Handler, told: Handler, skip: Callable[[Call], Call | None]) -> Handler:
    """A handler that makes a call by one of two others, without a coroutine of its own."""

    def choose(call: Call) -> Awaitable[Any]:
        try:
            given = skip(call)
        except Exception:  # it is logged when the observer is told of the call, and fails again
            given = None
        return told(call) if given is None else passing(given)

    return choose


class _Attempts(RetryableHandler):
    """The same for attempts: they are skipped with their call.

    Attributes:
        unobserved: makes those.
    """

    def __init__(self, passing: Handler, told: Handler) -> None:
        self.unobserved = passing
        self._passing = retryable(passing).attempt
        assert isinstance(told, RetryableHandler)
        self._told = told.attempt

    def attempt(self, call: Call, recover: Recover | None = None) -> Awaitable[Any]:
        """Make an attempt."""
        return (self._passing if call.traffic is None else self._told)(call, recover)


class CountedCalls:
    """The plain calls of one method of a client, for what makes and counts them.

    Attributes:
        counter: counts them,
        clock: by this time.
    """

    __slots__ = ("_observer", "_observers", "clock", "counter")

    def __init__(self, counter: CallCounter, observer: Observer, observers: Observers) -> None:
        self.counter = counter
        self.clock = exact_clock(asyncio.get_running_loop())
        self._observer = observer
        self._observers = observers

    async def outcome_of(self, retry: Awaitable[Any], began: float) -> Any:
        """Wait for the further attempts of a call that began at this time, and count their outcome."""
        try:
            result = await retry
        except BaseException as error:
            self.failed(self.clock() - began, error)
            raise
        took_s = self.clock() - began
        if not self.counter.replied(took_s, 0):
            self.succeeded(took_s)
        return result

    def succeeded(self, took_s: float) -> None:
        """A call has a result, and took long."""
        try:
            self.counter.succeeded(took_s)
        except Exception as problem:
            self._observers.log(self._observer, problem)

    def failed(self, took_s: float, error: BaseException) -> None:
        """A call has failed."""
        is_refused = isinstance(error, RpcError) and error.executed is False
        try:
            self.counter.failed(took_s, code_of(error), error, refused=is_refused)
        except Exception as problem:
            self._observers.log(self._observer, problem)


class _Counting:
    """Has an observer count the plain calls of a client.

    Attributes:
        unary: the counted methods without streams, whose calls the compiled core may make.
    """

    def __init__(self, observer: Observer, told: Handler) -> None:
        """`told` makes the calls that the observer wants to be told of."""
        self._observer = observer
        self._told = told
        self._observers = Observers((), Side.CLIENT)
        self._known: dict[str, CountedCalls | None] = {}  # by path, as interfaces may have the same methods
        self.unary: dict[MethodSpec, CountedCalls] = {}

    def around(self, handler: Handler) -> Handler:
        """A handler that makes calls by another one, and counts them."""
        known, find, told = self.unary.get, self._find, self._told

        async def count(call: Call) -> Any:
            counted = known(call.method) or find(call.method)
            if counted is None:
                return await told(call)
            counter, clock = counted.counter, counted.clock
            began = clock()
            counter.begun += 1
            try:
                result = await handler(call)
            except BaseException as error:
                counted.failed(clock() - began, error)
                raise
            took_s = clock() - began
            if not counter.replied(took_s, 0):
                counted.succeeded(took_s)
            return result

        return count

    def _find(self, method: MethodSpec) -> CountedCalls | None:
        """What counts the calls of a method that is called for the first time, or has streams; None if nothing does."""
        if method.path not in self._known:
            if len(self._known) >= _MAX_COUNTERS:
                self._known.clear()
            counter = counter_of(self._observer, method, self._observers)
            self._known[method.path] = (
                None if counter is None else CountedCalls(counter, self._observer, self._observers)
            )
        counted = self._known[method.path]
        if counted is not None and method.kind is CallKind.UNARY:
            if len(self.unary) >= _MAX_COUNTERS:
                self.unary.clear()
            self.unary[method] = counted
        return counted
