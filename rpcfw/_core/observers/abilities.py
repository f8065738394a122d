"""Which fast path an observer supports: counting calls, skipping them, or neither."""

from __future__ import annotations

from collections.abc import Sequence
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


def shortcut_of(observer: Observer, name: str, *methods: str) -> Any:
    """The attribute `name` of an observer, which replaces its `skip` with something faster, as in `Tracing`.

    None if it has no such attribute, or if a subclass overrides `skip` or one of `methods`: the shortcut would bypass
    that code.
    """
    owners = {
        next(each for each in type(observer).__mro__ if method in vars(each)) for method in ("skip", *methods)
    }
    is_own = len(owners) == 1 and "skips_served" in vars(owners.pop())
    return getattr(observer, name, None) if is_own else None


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
