"""Helpers that detect whether an observer implements the optional `counter` and `skip` methods."""

import abc
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observation import Observers
from rpcfw._core.observers.observer import CallCounter, ObservedCall, Observer, RefusedRequest

_SKIPPED = object()


class OutcomeCounter(Observer, abc.ABC):
    """A built-in observer that only needs the outcome and duration of each call.

    Only one observer can have its `CallCounter` updated directly. An `OutcomeCounter` can be used in addition to that
    one, without the cost of `begin` and `end`.
    """

    @abc.abstractmethod
    def outcomes(self, method: MethodSpec) -> CallCounter:
        """Return the counter of a method. Only its `succeeded` and `failed` are used, and they must not raise."""


class Forwarder(Observer, abc.ABC):
    """A built-in observer that only adds one metadata entry to most outgoing calls.

    For example, tracing only adds `traceparent` to a call that is not sampled. If a client has no other observer that
    needs `begin` and `end`, those are skipped for such a call and for its first attempt.

    An entry is a msgpack map with one key. The observer's `skip` method only applies to incoming calls.
    """

    @abc.abstractmethod
    def new_entry(self) -> bytes:
        """Return the entry for a unary call that starts in the current context.

        Return ``b""`` instead if `begin` and `end` must run for the call.
        """

    @abc.abstractmethod
    def with_entry(self, metadata: bytes, entry: bytes) -> bytes:
        """Return the encoded metadata of a first attempt, or ``b""`` if `begin` and `end` must run for it."""

    @abc.abstractmethod
    def resume(self, entry: bytes) -> None:
        """Set the context variables that `begin` would have set for the call, before an attempt is reported."""


def skips(observer: Observer) -> bool:
    """Return whether an observer overrides `Observer.skip` in order to ignore some calls."""
    return type(observer).skip is not Observer.skip


def counts(observer: Observer) -> bool:
    """Return whether an observer provides call counters by overriding `Observer.counter`."""
    return type(observer).counter is not Observer.counter


def counting_of(
    observers: Sequence[Observer],
) -> tuple[Observer | None, list[OutcomeCounter], list[Observer]]:
    """Return the observer whose counters are updated, those that are only given outcomes, and all others."""
    # Prefer an observer that needs a full counter, because an `OutcomeCounter` also works without one.
    candidates = sorted(filter(counts, observers), key=lambda observer: isinstance(observer, OutcomeCounter))
    counting = candidates[0] if candidates else None
    rest = [observer for observer in observers if observer is not counting]
    outcome_counters = [observer for observer in rest if isinstance(observer, OutcomeCounter)]
    others = [observer for observer in rest if not isinstance(observer, OutcomeCounter)]
    return counting, outcome_counters, others


def skips_served_of(observer: Observer) -> Callable[[bytes], bool] | None:
    """Return the observer's `skips_served` method, or None if that method is missing or cannot be used."""
    # The C extension calls `skips_served(metadata)` instead of `skip(call)`, so one class must define both. If a
    # subclass of `Tracing` only overrides `skip`, the inherited `skips_served` would bypass that override.
    class_of_skip = next(each for each in type(observer).__mro__ if "skip" in vars(each))
    return getattr(observer, "skips_served", None) if "skips_served" in vars(class_of_skip) else None


class SkippingObserver(Observer):
    """Wraps an observer so that it is not notified of the calls that it chooses to skip."""

    def __init__(self, observer: Observer) -> None:
        self.sides = observer.sides
        self._observer = observer

    def begin(self, seen: ObservedCall) -> Any:
        """Notify the wrapped observer that a call has started, unless the observer skips the call."""
        # `skip` returns None to observe the call. To skip it, `skip` returns the call, possibly with new metadata.
        skipped_call = self._observer.skip(seen.call)
        if skipped_call is None:
            return self._observer.begin(seen)
        seen.call = skipped_call
        return _SKIPPED

    def end(self, seen: ObservedCall, token: Any) -> None:
        """Notify the wrapped observer that a call has ended, unless the call was skipped."""
        if token is not _SKIPPED:
            self._observer.end(seen, token)

    def refuse(self, refused: RefusedRequest) -> None:
        """Notify the wrapped observer of a rejected request."""
        self._observer.refuse(refused)


def with_skipping(observers: Sequence[Observer]) -> list[Observer]:
    """Return the observers, wrapping those that can skip calls in `SkippingObserver`."""
    return [SkippingObserver(observer) if skips(observer) else observer for observer in observers]


def counter_of(observer: Observer | None, method: MethodSpec, observers: Observers) -> CallCounter | None:
    """Return an observer's counter for a method, or None. If the observer raises, log the error and return None."""
    try:
        return observer.counter(method) if observer is not None else None
    except Exception as problem:
        observers.log(observer, problem)
        return None
