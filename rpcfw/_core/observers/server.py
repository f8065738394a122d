"""A server's observers, sorted into the one that counts and those that may skip a call.

The connections of `connection/counted.py` and `connection/compiled_requests.py` use them for plain calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Protocol

from rpcfw._core.call import Call
from rpcfw._core.interface import MethodSpec
from rpcfw._core.observers.abilities import counter_of, counts, shortcut_of, skips, with_skipping
from rpcfw._core.observers.observation import Observers, exact_clock
from rpcfw._core.observers.observer import CallCounter, Observer, Side
from rpcfw.errors import Code


class ServerObservers:
    """The observers of a server, and the fast way to tell them of plain calls.

    Attributes:
        all: all observers, for calls that have no fast way.
        has_fast_path: plain calls have one: one observer counts, and all others may skip a call.
        skip: returns the call if all those others skip it, else None. None where there are no others. It runs in the
            context of the call's handler.
        skips_served: the same by a call's metadata alone, where there is one other observer that can do that.
        told: the others, to tell of a call that they have not skipped.
        tells_failures: they are also told of those that they have skipped and that fail.
        counts: whether one observer counts.
        times: whether somebody needs to know when calls began.
        counters: its counters by method, as far as they were asked for; None for a method that it wants to be told of.
        clock: the loop's time, to the microsecond.
    """

    def __init__(self, observers: Sequence[Observer]) -> None:
        wanting = [observer for observer in observers if Side.SERVER in observer.sides]
        self._counting = next(filter(counts, wanting), None)
        self._skipping = [observer for observer in wanting if observer is not self._counting]
        self.all = with_skipping(wanting)
        sampled = getattr(self._skipping[0], "sampled", None) if len(self._skipping) == 1 else None
        self.tells_failures = isinstance(sampled, Observer)
        if isinstance(sampled, Observer):
            self._skipping = [sampled]
        self.has_fast_path = bool(wanting) and all(map(skips, self._skipping))
        self.skip: Callable[[Call], Call | None] | None = None
        if self._skipping:
            self.skip = self._skipping[0].skip if len(self._skipping) == 1 else self._skip
        self.skips_served: Callable[[bytes], bool] | None = None
        if len(self._skipping) == 1:
            self.skips_served = shortcut_of(self._skipping[0], "skips_served")
        self.told = Observers(self._skipping, Side.SERVER)
        self.counts = self._counting is not None
        self.times = self.counts or self.tells_failures
        self.counters: dict[Hashable, CallCounter | None] = {}
        self.clock: Callable[[], float] = self._find_clock

    def counter(self, served: _ServedMethod) -> CallCounter | None:
        """The counter for a method's plain calls; None if the observer wants to be told of each."""
        if served not in self.counters:
            self.counters[served] = counter_of(self._counting, served.spec, self.told)
        return self.counters[served]

    def replied(self, counter: CallCounter, size: int, began: float) -> None:
        """Count a call that began at this time, with a result of this size."""
        took_s = self.clock() - began
        if not counter.replied(took_s, size):
            self.succeeded(counter, took_s)

    def succeeded(self, counter: CallCounter, took_s: float) -> None:
        """Tell a counter of a call that took long."""
        try:
            counter.succeeded(took_s)
        except Exception as problem:
            self.told.log(self._counting, problem)

    def failed(
        self, counter: CallCounter, took_s: float, code: Code, error: BaseException, *, refused: bool
    ) -> None:
        """Tell a counter of a call that has failed."""
        try:
            counter.failed(took_s, code, error, refused=refused)
        except Exception as problem:
            self.told.log(self._counting, problem)

    def _find_clock(self) -> float:
        self.clock = exact_clock(asyncio.get_running_loop())
        return self.clock()

    def _skip(self, call: Call) -> Call | None:
        skipped = [observer.skip(call) for observer in self._skipping]
        return call if None not in skipped else None


class _ServedMethod(Hashable, Protocol):
    """A method as a server has it."""

    spec: MethodSpec
