"""Reports a server's calls to its observers.

If one observer only counts calls and all others can skip them, such a call costs a few additions instead of a `begin`
and an `end` for each observer. `CountedCall` implements this logic for both the Python dispatcher and the C
extension.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Protocol

from rpcfw._core.call import Call
from rpcfw._core.checks.capabilities import inherits
from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.abilities import counter_of, counting_of, skips, skips_served_of, with_skipping
from rpcfw._core.observers.observation import Observation, Observers
from rpcfw._core.observers.observer import CallCounter, Observer, Side
from rpcfw._core.observers.waits import WaitCounter
from rpcfw.errors import Code

_NOT_BEGUN = math.inf
"""The start time of a call until its handler starts. A call that is cancelled before then is not counted."""


class _ServedMethod(Hashable, Protocol):
    spec: MethodSpec


def _never_skip(metadata: bytes) -> bool:
    return False


class ServerObservers(Observers):
    """The observers that are attached to a server.

    Attributes:
        counting: The observer that counts calls, if there is one.
        outcome_counters: The observers that are also given the outcome of each counted call.
        others: All remaining observers. They need `begin` and `end` for each call that they do not skip.
        has_fast_path: Whether `counted` uses counters. That requires that there is only one observer in `others`, or
            that all of them can skip calls.
        counters: The counter for each method that has been called, or None if the method needs `begin` and `end`.
        skips_served: The C extension's replacement for the `skip` methods of `others`, which takes a call's metadata.
            If there are such observers but this is None, the compiled path is disabled.
        reports_failures: Whether a skipped call that fails is still reported to `others`.
        creates_spans: Whether an observer creates OpenTelemetry server spans.
        wait_counters: The observers that record how long calls wait for a thread, a process or a limiter.
        times_waits: Whether those waits are timed, for these observers or for spans.
    """

    def __init__(self, observers: Sequence[Observer]) -> None:
        subscribed = [observer for observer in observers if Side.SERVER in observer.sides]
        super().__init__(with_skipping(subscribed), Side.SERVER)
        # `_server/servicers/spans.py` checks this to avoid a second span per call.
        self.creates_spans = any(inherits(each, Observer) and each._creates_spans for each in subscribed)
        self.wait_counters = [each for each in subscribed if isinstance(each, WaitCounter)]
        self.times_waits = self.creates_spans or bool(self.wait_counters)
        self.counting, self.outcome_counters, others = counting_of(subscribed)
        self.counters: dict[Hashable, CallCounter | None] = {}
        # An access log that only samples successful calls offers `sampled`, a variant of itself that can skip calls.
        sampled = getattr(others[0], "sampled", None) if len(others) == 1 else None
        self.reports_failures = isinstance(sampled, Observer)
        if isinstance(sampled, Observer):
            others = [sampled]
        self.has_fast_path = bool(subscribed) and (len(others) == 1 or all(map(skips, others)))
        self.others = Observers(others, Side.SERVER)
        self._others_for_compiled_calls = self.others
        self.skips_served: Callable[[bytes], bool] | None = None
        if len(others) == 1:
            self.skips_served = skips_served_of(others[0]) if skips(others[0]) else _never_skip
        elif others:
            # One answer cannot apply to several observers. The C extension therefore reports every call, and a wrapper
            # around each observer calls its `skip`.
            self.skips_served = _never_skip
            self._others_for_compiled_calls = Observers(with_skipping(others), Side.SERVER)
            self._others_for_compiled_calls._logged = self._logged  # share the rate limit for errors

    def counted(self, method: _ServedMethod, call: Call, peer: str, size: int) -> CountedCall:
        """Return the object that reports a small unary call to the observers."""
        # On the fast path, only `others` are notified. `self` is the group of all observers.
        observers, counter = self.others, None
        if not self.has_fast_path:
            observers = self
        elif self.counting is not None:
            counter = self.counters.get(method) or self.counter_for(method)
            if counter is None:
                observers = self
        # All fields are passed by position, because keywords and assignments are much slower on a Struct.
        # They are the 13 fields of `ObservedCall`, followed by `observers`, `begun`, `waits`, `server` and `counter`.
        # The literals are the initial values of fields that are not known yet, such as the outcome.
        return CountedCall(
            call, Side.SERVER, _NOT_BEGUN, 0.0, peer, 0, size, 0, 0, 0, None, None, False,
            observers, (), (), self, counter,
        )  # fmt: skip

    def counter_for(self, method: _ServedMethod) -> CallCounter | None:
        """Return the entry of a method in `counters`, and create it if necessary."""
        if method not in self.counters:
            self.counters[method] = counter_of(self.counting, method.spec, self)
        return self.counters[method]

    def running(self, call: Call, began: float, peer: str, size: int) -> CountedCall:
        """Return the object that reports a call which the C extension has started and counted."""
        observers = self._others_for_compiled_calls
        # The fields are in the same order as in `counted`.
        return CountedCall(
            call, Side.SERVER, began, 0.0, peer, 0, size, 0, 0, 0, None, None, False,
            observers, (), (), self, None,
        )  # fmt: skip

    def succeeded(self, counter: CallCounter, took_s: float) -> None:
        """Record a slow but successful call in `counter`. A call is slow if it takes longer than `quick_limit_s`."""
        try:
            counter.succeeded(took_s)
        except Exception as problem:
            self.log(self.counting, problem)

    def timed(self, method: _ServedMethod, took_s: float) -> None:
        """Report a successful counted call to `outcome_counters`. Called by the C extension."""
        for observer in self.outcome_counters:
            observer.outcomes(method.spec).succeeded(took_s)


class CountedCall(Observation):
    """Reports a small unary call to a server's observers with minimal overhead.

    Attributes:
        server: all observers of the server.
        counter: the counter of the call's method, if an observer counts.
    """

    # One observer can use a `CallCounter` instead of `begin` and `end`. The other observers can skip the call.

    server: Any = None
    counter: CallCounter | None = None

    def begin(self, only: Sequence[Observer] = ()) -> None:
        """Count the call, and notify the other observers unless they skip it. `only` is ignored."""
        clock = self.observers.clock
        self.began_at = clock()
        if (counter := self.counter) is not None:
            counter.begun += 1
            counter.request_bytes += self.request_bytes
        if self.observers.each and (interested := self._interested_observers()):
            Observation.begin(self, interested)

    def replied(self) -> None:
        """Mark the call as finished as soon as its reply is queued.

        The recorded duration therefore does not include the time spent sending the reply.
        """
        # Hide `begun`, so that this `end` only updates the counter. The final `end` then only notifies the observers.
        begun, self.begun = self.begun, ()
        self.end()
        self.begun, self.counter = begun, None

    def fail(self, error: BaseException, code: Code, *, refused: bool) -> None:
        """Record that the call failed."""
        # Observers that report failures are notified even if they skipped the call.
        if self.server.reports_failures and not self.begun:
            Observation.begin(self)
        Observation.fail(self, error, code, refused=refused)

    def end(self, error: BaseException | None = None) -> None:
        """Record the outcome of the call, and notify the observers that are monitoring it."""
        counter = self.counter
        if counter is not None and self.began_at != _NOT_BEGUN:
            clock = self.observers.clock
            took_s = clock() - self.began_at
            if self.code is not None and self.error is not None:
                try:
                    counter.failed(took_s, self.code, self.error, refused=self.refused)
                except Exception as problem:
                    self.server.log(self.server.counting, problem)
                for observer in self.server.outcome_counters:
                    outcomes = observer.outcomes(self.call.method)
                    outcomes.failed(took_s, self.code, self.error, refused=self.refused)
            else:
                # `replied` returns False for a slow call, whose duration must be recorded separately.
                if not counter.replied(took_s, self.reply_bytes):
                    self.server.succeeded(counter, took_s)
                for observer in self.server.outcome_counters:
                    observer.outcomes(self.call.method).succeeded(took_s)
        if self.begun:
            Observation.end(self, error)

    def _interested_observers(self) -> list[Observer]:
        subscribed = []
        for observer in self.observers.each:
            try:
                if observer.skip(self.call) is None:
                    subscribed.append(observer)
            except Exception:  # the error is logged if the observer fails again in `begin`
                subscribed.append(observer)
        return subscribed
