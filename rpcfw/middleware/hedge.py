"""Hedge: a call that takes longer than usual is made a second time at another node, and the first answer counts.

Dean & Barroso, "The Tail at Scale" (CACM 2013): a copy sent after the 95th percentile costs some 5 % more calls and
cuts the tail. Failures and pushback are treated as gRPC's A6 has them: an answer ends the race, a failure does not.
"""

from __future__ import annotations

import asyncio
import functools
import math
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_instance, check_number
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.limiter.budget import RetryBudget
from rpcfw.limiter.durations import Durations
from rpcfw.middleware.race import Race, with_route

_FAILURES = frozenset(
    {
        Code.CANCELLED,
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.RESOURCE_EXHAUSTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    }
)
"""Codes that are due to the node. All others are answers, which any node would give."""
_LATENCIES = 128
_LEAST_S = 0.001
"""The shortest delay: quicker calls are not worth a second attempt."""
_MAX_METHODS = 1024
_LATE_S = 0.05
"""When the timer is later than this, the process was paused, and answers may have come that are not read yet."""
_READING_S = 0.02
"""They get this time to be read before any call is hedged."""


class Hedge:
    """Middleware of clients that makes a slow call again while the first one still runs.

    It applies to unary calls of methods that are declared idempotent. All others pass unchanged, as do calls that are
    pinned to one node or meant for all of them. When one attempt answers, the others are cancelled, and their servers
    told. When one fails, the others go on. A server that pushes back (RESOURCE_EXHAUSTED, or `retry_after_s` in the
    details) ends the hedging of that call.

    A call that ends in time costs a `CallRoute`, and no task: the first attempt runs in the caller's, and one timer
    serves all calls.

    Args:
        after_s: seconds until the next attempt; with `percentile` it only applies until 20 calls are known.
        percentile: makes the next attempt after this percentile of the method's recent latencies, above 0 and below 1.
            0.95 if neither is given.
        max_hedges: number of attempts beside the first.
        budget: limits the share of calls that are hedged. By default one call in ten; or give the budget of the
            client's `Retry`, which deposits for each call.
    """

    def __init__(
        self,
        after_s: float | None = None,
        *,
        percentile: float | None = None,
        max_hedges: int = 1,
        budget: RetryBudget | None = None,
    ) -> None:
        for name, number in {"after_s": after_s, "percentile": percentile}.items():
            if number is not None:
                check_number(number, name)
        check_number(max_hedges, "max_hedges")
        if budget is not None:
            check_instance(budget, "budget", RetryBudget, "RetryBudget()")
        if after_s is not None and not after_s >= 0:
            raise ValueError(f"after_s={after_s!r} must be 0 or more seconds")
        if percentile is not None and not 0 < percentile < 1:
            raise ValueError(f"percentile={percentile!r} must be above 0 and below 1, such as 0.95")
        if max_hedges < 1:
            raise ValueError(f"max_hedges={max_hedges} must be at least 1")
        self.budget = budget or RetryBudget()
        self._deposits = budget is None
        self._after_s = after_s
        self._percentile = 0.95 if after_s is None and percentile is None else percentile
        self._max_hedges = max_hedges
        self._latencies: dict[MethodSpec, Durations] = {}
        self._timer = _HedgeTimer()
        self._ending: set[asyncio.Task[Any]] = set()

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""

        @functools.wraps(handler)  # so that `Retry` finds what it wraps
        async def hedge(call: Call) -> Any:
            method, route = call.method, call.route
            if not method.idempotent or method.kind is not CallKind.UNARY or method.oneway:
                if route is not None:
                    why = "it is not declared idempotent" if not method.idempotent else "only unary calls are"
                    route.note(asyncio.get_running_loop().time(), "hedge", f"not hedged: {why}")
                return await handler(call)
            routed = with_route(call)
            if routed is None:
                return await handler(call)
            loop = asyncio.get_running_loop()
            began = loop.time()
            if self._deposits:
                self.budget.deposit(began)
            latencies = self._latencies_of(method)
            race = _HedgedCall(self, handler, routed, self.delay_s(method), explained=route is not None)
            try:
                result = await race.run()
            finally:
                race.close()
            if latencies is not None:
                now = loop.time()
                latencies.add(now, now - began)
            return result

        return hedge

    def delay_s(self, method: MethodSpec) -> float:
        """Seconds after which a call of this method is hedged; `math.inf` while too little is known."""
        if self._percentile is not None:
            latencies = self._latencies.get(method)
            if latencies is not None and latencies.quantile_s:
                return max(_LEAST_S, latencies.quantile_s)
        return math.inf if self._after_s is None else self._after_s

    def _latencies_of(self, method: MethodSpec) -> Durations | None:
        if self._percentile is None:
            return None
        latencies = self._latencies.get(method)
        if latencies is None:
            if len(self._latencies) >= _MAX_METHODS:
                self._latencies.clear()
            latencies = self._latencies[method] = Durations(
                self._percentile, kept=_LATENCIES, max_age_s=math.inf
            )
        return latencies


class _HedgedCall(Race):
    """A race in which the budget pays for each attempt beside the first."""

    __slots__ = ("_delay_s", "_hedge", "_is_explained", "_left")

    def __init__(
        self, hedge: Hedge, handler: Handler, call: Call, delay_s: float, *, explained: bool
    ) -> None:
        super().__init__(handler, call, _is_answer, hedge._ending)
        self._hedge = hedge
        self._delay_s = delay_s
        self._is_explained = explained
        self._left = hedge._max_hedges
        due = asyncio.get_running_loop().time() + delay_s
        if due < call.deadline:
            hedge._timer.add(self, due)

    def close(self) -> None:
        """Make no more attempts, and cancel those that run."""
        self._hedge._timer.discard(self)
        super().close()

    def start_next(self, now: float) -> None:
        """Make another attempt."""
        if not self._hedge.budget.withdraw(now):
            self._note(now, "no second attempt: the budget is used up")
            return
        self._left -= 1
        self._note(now, f"no answer for {self._delay_s:.3f} s: another attempt")
        self.add_attempt()
        if self._left:
            self._hedge._timer.add(self, now + self._delay_s)

    def failed(self, error: RpcError, *, is_first: bool) -> None:
        """Make the next attempt at once, but none where a server pushes back."""
        if not is_first and error.executed is False and error.origin is not Origin.REMOTE:
            self._hedge.budget.refund()
        if error.code is Code.RESOURCE_EXHAUSTED or "retry_after_s" in error.details:
            self._hedge._timer.discard(self)
        elif not is_first and self._hedge._timer.discard(self):
            self.start_next(asyncio.get_running_loop().time())

    def _note(self, now: float, what: str) -> None:
        if self._is_explained and self.call.route is not None:
            self.call.route.note(now, "hedge", what)


class _HedgeTimer:
    """One timer for all calls that are to be hedged."""

    __slots__ = ("_dues", "_is_reading", "_loop", "_next")

    def __init__(self) -> None:
        self._dues: dict[_HedgedCall, float] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._next = math.inf  # when the earliest timer fires
        self._is_reading = False

    def add(self, race: _HedgedCall, due: float) -> None:
        """Call its `start_next` at this time."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._dues.clear()
            self._loop, self._next = loop, math.inf
        self._dues[race] = due
        if due < self._next:
            self._look_at(due)

    def discard(self, race: _HedgedCall) -> bool:
        """Do not call it; whether that was due."""
        return self._dues.pop(race, None) is not None

    def _look_at(self, at: float) -> None:
        assert self._loop is not None
        self._next = at
        self._loop.call_at(at, self._look, at)

    def _look(self, at: float) -> None:
        if at != self._next or self._loop is None:
            return  # an earlier timer has fired and set a later one
        now = self._loop.time()
        if now - at > _LATE_S and not self._is_reading:
            self._is_reading = True
            self._look_at(now + _READING_S)
            return
        self._is_reading = False
        for race in [race for race, due in self._dues.items() if due <= now]:
            del self._dues[race]
            race.start_next(now)
        self._next = math.inf
        if self._dues:
            self._look_at(max(min(self._dues.values()), now + _LEAST_S))


def _is_answer(error: BaseException) -> bool:
    return not isinstance(error, RpcError) or error.code not in _FAILURES
