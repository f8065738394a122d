"""Which fast path an observer supports: counting calls, skipping them, or neither."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.observation import Observers
from rpcfw._core.observers.observer import CallCounter, ObservedCall, Observer, RefusedRequest

_SKIPPED = object()


def skips(observer: Observer) -> bool:
    """Whether an observer may skip calls."""
    return type(observer).skip is not Observer.skip


def counts(observer: Observer) -> bool:
    """Whether an observer counts calls, at least of some methods."""
    return type(observer).counter is not Observer.counter


def skips_served_of(observer: Observer) -> Callable[[bytes], bool] | None:
    """Return the observer's `skips_served` method, which the compiled core calls instead of `skip`.

    Returns None if there is none, or if a subclass overrides `skip`, because the core would bypass that code.
    """
    owner = next(each for each in type(observer).__mro__ if "skip" in vars(each))
    return getattr(observer, "skips_served", None) if "skips_served" in vars(owner) else None


class SkippingObserver(Observer):
    """Wraps an observer, and tells it only of the calls that it does not skip."""

    def __init__(self, observer: Observer) -> None:
        self.sides = observer.sides
        self._observer = observer

    def begin(self, seen: ObservedCall) -> Any:
        """A call begins."""
        given = self._observer.skip(seen.call)
        if given is None:
            return self._observer.begin(seen)
        seen.call = given
        return _SKIPPED

    def end(self, seen: ObservedCall, token: Any) -> None:
        """It has ended."""
        if token is not _SKIPPED:
            self._observer.end(seen, token)

    def refuse(self, refused: RefusedRequest) -> None:
        """A server refused a request."""
        self._observer.refuse(refused)


def with_skipping(observers: Sequence[Observer]) -> list[Observer]:
    """The observers, with those that may skip calls wrapped in `SkippingObserver`."""
    return [SkippingObserver(observer) if skips(observer) else observer for observer in observers]


def counter_of(observer: Observer | None, method: MethodSpec, observers: Observers) -> CallCounter | None:
    """An observer's counter for a method; None if it has none, or raises, which is logged."""
    try:
        return observer.counter(method) if observer is not None else None
    except Exception as problem:
        observers.log(observer, problem)
        return None
