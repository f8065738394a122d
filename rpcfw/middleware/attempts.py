"""The attempts at one call: whether there is another one, when, and at which node. `Retry` makes them."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import random
from collections.abc import Mapping
from typing import Final

import msgspec

from rpcfw._core.call import Call
from rpcfw._core.call_route import CallRoute
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.idempotency_keys import KEY, MEMORY, SPAN
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.metadata import pack_metadata
from rpcfw.errors import Code, Origin, Redirect, RpcError
from rpcfw.limiter.budget import RetryBudget
from rpcfw.middleware.repeated_streams import RepeatableSource

_RETRIED = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)
_NOT_REPEATED = "not repeated"
"""Begins the reason that is added to an error, where the caller can change it."""
_BEYOND_S = 0.1
"""The least wait between attempts that the deadline bounds, and not their number."""
_MAX_REDIRECTS = 5
_READ = "its stream has been read from, and cannot be read twice"

# details of errors
_RETRY_AFTER: Final = "retry_after_s"  # for how many seconds the same would fail again
_WAITED: Final = "waited_s"  # how long the call has waited for a node without success
_MEMORY_OF_PEER: Final = "memory"  # names the memory of the server that the call was sent to


@dataclasses.dataclass(frozen=True, slots=True)
class RetryRules:
    """The options of a `Retry`.

    Attributes:
        attempts: at each call, the first one included.
        per_method: the same by the name of a method or a service.
        budget: pays for repetitions.
        first_wait_s: upper bound of the first wait; doubles with each attempt.
        max_wait_s: upper bound of any wait.
        rng: source of the jitter.
    """

    attempts: int
    per_method: Mapping[str, int]
    budget: RetryBudget
    first_wait_s: float
    max_wait_s: float
    rng: random.Random

    def attempts_at(self, method: MethodSpec) -> int:
        """The number of attempts that a call of this method may have."""
        if not self.per_method:
            return self.attempts
        of_service = self.per_method.get(method.service, self.attempts)
        return self.per_method.get(f"{method.service}.{method.name}", of_service)

    def backoff_s(self, attempt: int) -> float:
        """A random wait after the attempt of this number."""
        doublings = min(attempt - 1, 60)  # more would not fit into a float
        return self.rng.uniform(0, min(self.max_wait_s, self.first_wait_s * 2**doublings))


class Attempts:
    """The attempts at one call, from its first failure on.

    Args:
        rules: of the `Retry`.
        call: that failed.
        began: when the attempt that failed began.
        source: the caller's stream, if the call has one.
    """

    __slots__ = ("_began", "_call", "_last", "_loop", "_may_have_run", "_memory", "_number", "_paid",
                 "_redirect_hint_s", "_route", "_rules", "_source", "_unreached")  # fmt: skip

    def __init__(self, rules: RetryRules, call: Call, began: float, source: RepeatableSource | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._rules = rules
        self._call = call
        self._source = source
        self._number = 1
        self._last = rules.attempts_at(call.method)
        self._began = began  # of the latest attempt
        self._paid = False
        self._may_have_run = False
        self._memory = ""
        self._route: CallRoute | None = None  # our own route, which the caller does not see
        self._redirect_hint_s = 0.0  # how soon a server that named a node may name another one
        self._unreached: dict[str, str] = {}  # nodes named by a server, and why they could not be reached

    def wait_s(self, error: RpcError) -> float | None:
        """How long to wait before the next attempt; None when there is to be none."""
        rules, route = self._rules, self._call.route
        is_unsent = error.executed is False and error.origin is not Origin.REMOTE
        if self._paid and is_unsent:
            rules.budget.refund()
        self._paid = False
        if error.executed is not False or (
            route is not None and route.moved
        ):  # the node it was moved from may run it
            self._may_have_run = True
        now, wait_s, hint_s = self._loop.time(), 0.0, 0.0
        if is_unsent and route is not None and route.redirects and route.pinned is not None:
            self._unreached[route.pinned] = error.message
            hint_s = self._redirect_hint_s
        if isinstance(error, Redirect) and error.to and self._follow(error, error.to, now):
            return 0.0
        why_not = self._why_not(error)
        if not why_not:
            least_s = max(_least_wait_s(error), hint_s)
            if self._number > 1 or error.code is Code.RESOURCE_EXHAUSTED or least_s:
                wait_s = rules.backoff_s(self._number)
            wait_s += least_s + (_BEYOND_S if self._number >= self._last else 0.0)
            only_there = self._memory and self._call.deadline != math.inf  # no other server knows the outcome
            if least_s > rules.max_wait_s and not only_there:
                why_not = f"the same would fail for {least_s:.1f} s, longer than it may wait"
            elif self._call.deadline - now <= wait_s:
                why_not = "the deadline leaves no time for it"
            elif not rules.budget.withdraw(now):
                why_not = (
                    "the retry budget is used up, as too many calls have failed lately; see Retry(budget=...)"
                )
                _explain(error, why_not, unless=_NOT_REPEATED)
        if why_not:
            self._note(now, f"{_NOT_REPEATED}: {why_not}")
            if self._may_have_run and (error.executed is False or error.details.get("outcome") == "unknown"):
                error.executed = None  # this attempt did not run, but an earlier one may have
            return None
        self._paid = True
        self._number += 1
        when = f"in {wait_s:.2f} s" if wait_s else "at once"
        of = f" of {self._last}" if self._number <= self._last else ", until the deadline,"
        self._note(now, f"attempt {self._number}{of} {when}, since {error.code.name}: {error.message}")
        self._prefer_another_node(error)
        return wait_s

    def next_call(self) -> Call:
        """The call of the next attempt, which begins now."""
        self._began = self._loop.time()
        return self._call

    def _why_not(self, error: RpcError) -> str:
        """Why there is no other attempt, whatever the time; empty when there may be one."""
        method = self._call.method
        if error.code not in _RETRIED:
            return f"{error.code.name} is an answer"
        if self._number >= self._last and not self._outlasts(error):
            return f"this was the last of {self._last} attempts" if self._last > 1 else "it has one attempt"
        if self._source is not None and self._source.begun:
            return _READ
        if _WAITED in error.details:
            return "it has waited for a node already"
        if error.executed is False:
            is_local = error.code is Code.RESOURCE_EXHAUSTED and error.origin is Origin.LOCAL
            return "this process would refuse it again" if is_local and not _least_wait_s(error) else ""
        if error.code is not Code.UNAVAILABLE:
            return "it has run, and failed there"
        if method.idempotent or self._is_remembered(error):
            return ""
        if method.kind is not CallKind.UNARY or KEY not in self._call.metadata:
            why = f"{method.path} is not idempotent and may have run; declare it @rpcfw.idempotent if it may run twice"
            _explain(error, why, unless="@rpcfw.idempotent")
        elif error.executed is None:
            fix = "middleware=[IdempotencyCache()]"
            why = f"it may have run, and its server does not remember calls: give the server {fix}"
            _explain(error, why, unless=fix)
        else:
            why = "it has run, and failed there"
        return why

    def _outlasts(self, error: RpcError) -> bool:
        """Whether the deadline alone bounds the attempts: it may have run, and only its server knows the outcome."""
        call = self._call
        if self._last == 1 or call.deadline == math.inf or call.method.idempotent:
            return False
        return bool(self._memory) or (error.code is Code.UNAVAILABLE and self._is_remembered(error))

    def _is_remembered(self, error: RpcError) -> bool:
        """Whether the server of this attempt would recognize the call. If so, it alone gets the next one."""
        call = self._call
        if error.executed is not None or call.method.kind is not CallKind.UNARY:
            return False
        if self._memory:
            return True
        memory = error.details.get(_MEMORY_OF_PEER)
        if not isinstance(memory, str) or not memory or KEY not in call.metadata:
            return False
        self._memory = memory
        marks = {MEMORY: memory}
        if call.deadline != math.inf:
            marks[SPAN] = f"{call.deadline - self._began:.3f}"
        if error.endpoint and (call.route is None or call.route.pinned is None):
            self._use_route(CallRoute(pinned=error.endpoint), 0)
        metadata = pack_metadata({**call.metadata, **marks})
        self._call = msgspec.structs.replace(self._call, metadata_bytes=metadata)
        return True

    # which node

    def _follow(self, error: Redirect, to: str, now: float) -> bool:
        """Whether the next attempt is made at the node that a server has named."""
        route = self._call.route
        redirects = 0 if route is None else route.redirects
        is_bound = self._memory or (route is not None and route.pinned is not None and not redirects)
        if is_bound or error.executed is not False or self._call.deadline <= now:
            return False
        address, why_not = to, ""
        try:
            address = Endpoint.parse(to).address
        except ValueError as problem:
            why_not = str(problem)
        if not error.endpoint:
            why_not = "this client has one endpoint; give it all nodes, or a registry"
        elif redirects == _MAX_REDIRECTS:
            why_not = f"it was sent on {redirects} times"
        elif self._source is not None and self._source.begun:
            why_not = _READ
        why_not = why_not or self._unreached.get(address, "")
        if why_not:
            error.message += f" (not followed: {why_not})"
            return False
        self._note(now, f"sent on to {address} by {error.endpoint}")
        self._use_route(CallRoute(pinned=address), redirects + 1)
        self._redirect_hint_s = _least_wait_s(error)
        self._mark_tried(error)
        return True

    def _prefer_another_node(self, error: RpcError) -> None:
        route = self._call.route
        if route is None or (route.redirects and not self._memory):
            self._use_route(CallRoute(), 0 if route is None else route.redirects)
        self._mark_tried(error)

    def _use_route(self, route: CallRoute, redirects: int) -> None:
        """Take another route, which keeps what the caller's has noted."""
        before, route.redirects = self._call.route, redirects
        if before is not None:
            route.tried, route.notes, route.every = before.tried, before.notes, before.every
        if before is self._route:  # it is our own, or there was none
            self._route = route
        self._call = msgspec.structs.replace(self._call, route=route)

    def _mark_tried(self, error: RpcError) -> None:
        route = self._call.route
        assert route is not None
        if error.endpoint and error.endpoint not in route.tried:
            route.tried.append(error.endpoint)

    def _note(self, now: float, what: str) -> None:
        route = self._call.route
        if route is not None and route is not self._route:
            route.note(now, "retry", what)


def _explain(error: RpcError, why: str, *, unless: str) -> None:
    """Tell the caller why the call was not repeated, once."""
    if unless not in error.message:
        error.message += f" ({_NOT_REPEATED}: {why})"


def _least_wait_s(error: RpcError) -> float:
    least_s = error.details.get(_RETRY_AFTER)
    return least_s if isinstance(least_s, int | float) and least_s > 0 else 0.0
