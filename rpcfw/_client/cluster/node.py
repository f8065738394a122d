"""One service at one endpoint, as balancers see it: what was registered, and statistics of its calls.

Statistics and breakers belong to the node, below the balancer, which needs no callbacks for them. After Finagle's
failure accrual and Envoy's outlier detection.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Any

from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._client.cluster.peer import Peer
from rpcfw._client.cluster.streamed import Passed, StreamedCall
from rpcfw._core.call import Call
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.items import WatchedItems, through
from rpcfw._protocols.native.client.attempts import Abandoned
from rpcfw._protocols.native.client.pending_calls import clock_of
from rpcfw.balancer.statistics import Statistics
from rpcfw.breaker import Breaker, ConsecutiveFailures, FailureRatio, State
from rpcfw.breaker.circuit import DEFAULT_RECOVERY, Circuit
from rpcfw.detector import Outlier
from rpcfw.errors import Code, Origin, Redirect, RpcError
from rpcfw.registry import Registration

_UNARY = CallKind.UNARY
_MAX_METHOD_BREAKERS = 4096
"""Far more than a client has methods to call: a safeguard."""
_FORGIVING_S = 30.0
"""For this time after a pause of this process, latencies are checked for calls that began before it."""
_CIRCUITS = (ConsecutiveFailures, FailureRatio)
"""Breakers that do nothing in `enter` while they are closed. A subclass may."""
_NO_BREAKER = Circuit(DEFAULT_RECOVERY, None)
_NO_BREAKER.needs_successes = False
_TO_BE_ASKED = Circuit(DEFAULT_RECOVERY, None)
_TO_BE_ASKED.closed = False


class Node:
    """A balancer's node.

    Attributes:
        registration: what the registry says of it.
        peer: its endpoint.
        address: what identifies it.
        channel: where its calls go.
        statistics: of its calls.
        breaker: of the node, if there is one,
        method_breakers: and those of its methods.
        circuit: stands for all of these: a plain call may begin without `begins` as long as it is closed.
        is_untimed: the latency of the next call that ends may not count, see `counted_from`.
        now: the loop's time.
        weight: as registered.
        ejected: it gets no calls for a while, as too many fail or are slow; see `set_ejected`.
        unlisted_at: when the registry ceased to list it; None while it is listed.
    """

    __slots__ = ("_has_method_breakers", "_judge_error", "_losses", "_on_breaker", "_on_failure", "_options",
                 "_outlier", "_timed_from", "_told", "_told_s", "address", "breaker", "channel", "circuit",
                 "ejected", "is_untimed", "method_breakers", "now", "peer", "registration", "statistics",
                 "unlisted_at", "weight")  # fmt: skip

    weight: float

    def __init__(
        self,
        peer: Peer,
        registration: Registration,
        options: ClusterOptions,
        outlier: Outlier | None,
        on_failure: Callable[[Node, float], None],
        on_breaker: Callable[[Node, str, str], None],
    ) -> None:
        self.peer = peer
        self.address = peer.address
        self.describe(registration)
        self.statistics = Statistics()
        self.ejected = False
        self.unlisted_at: float | None = None
        self._options = options
        self._outlier = outlier
        self._on_failure = on_failure
        self._on_breaker = on_breaker
        self.now = clock_of(asyncio.get_running_loop())
        self._has_method_breakers = options.method_breaker is not None
        self.channel = peer.channel
        self._judge_error = options.is_failure
        self._told, self._told_s = 0, 0.0  # of the successes, what the outlier detection knows
        self._losses = -1  # of the peer's losses the one that was counted last
        self.breaker: Breaker | None = None
        self.method_breakers: dict[MethodSpec, Breaker] = {}
        self.reset()

    def __repr__(self) -> str:
        return f"<Node {self.registration.service} at {self.peer.address}>"

    @property
    def endpoint(self) -> Endpoint:
        """Where it is, with the weight and labels that were registered."""
        return self.registration.endpoint

    @property
    def version(self) -> str:
        """Of the service, as registered."""
        return self.registration.version

    @property
    def labels(self) -> Mapping[str, str]:
        """As registered."""
        return self.registration.endpoint.labels

    @property
    def available(self) -> bool:
        """Whether it can be reached, and does not say that it is unhealthy."""
        return self.peer.up and self.registration.service not in self.peer.unhealthy

    @property
    def in_flight(self) -> int:
        """Calls in progress."""
        return self.statistics.in_flight

    @property
    def reported(self) -> Mapping[str, float]:
        """What its server's last heartbeat said."""
        return self.peer.reported

    def describe(self, registration: Registration) -> None:
        """The registry says this of it now."""
        self.registration = registration
        self.weight = float(registration.endpoint.weight)

    def reset(self) -> None:
        """Forget how calls went: the server was restarted."""
        self.statistics.forget()
        self.is_untimed, self._timed_from = True, math.inf
        make = self._options.breaker
        self.breaker = make() if make is not None else None
        self.circuit = _NO_BREAKER if self.breaker is None else _TO_BE_ASKED
        if self._has_method_breakers:
            self.circuit = _TO_BE_ASKED
        elif isinstance(self.breaker, Circuit) and type(self.breaker) in _CIRCUITS:
            self.circuit = self.breaker
        if self.breaker is not None:
            self._listen(self.breaker, "")
        self.method_breakers.clear()
        if self._outlier is not None:
            self._outlier.add(self.address)
            self._told, self._told_s = self.statistics.successes, self.statistics.total_s

    def tell_outlier(self, now: float) -> None:
        """Let the outlier detection know of the calls that ended well since the last time."""
        statistics, outlier = self.statistics, self._outlier
        calls, took_s = statistics.successes - self._told, statistics.total_s - self._told_s
        if calls and outlier is not None:
            self._told, self._told_s = statistics.successes, statistics.total_s
            if not self.ejected:  # what ended while it was out had begun before
                outlier.succeeded(self.address, now, took_s, calls)

    def set_ejected(self, now: float, ejected: bool) -> None:
        """Eject it, or take it back with empty statistics."""
        self.tell_outlier(now)
        self.ejected = ejected
        if not ejected:
            self.statistics.forget()

    def paused(self, now: float) -> None:
        """This process did not run until now, so the latency of calls that began before is not counted."""
        if self._timed_from != math.inf:
            self.is_untimed, self._timed_from = True, now

    def permits(self, call: Call, now: float) -> bool:
        """Whether no breaker would refuse this call."""
        if self.breaker is not None and not self.breaker.permits(now):
            return False
        breaker = self.method_breakers.get(call.method)
        return breaker is None or breaker.permits(now)

    @property
    def guarded(self) -> bool:
        """Whether any of its breakers is not closed."""
        now = self.now()
        if self.breaker is not None and self.breaker.state(now) is not State.CLOSED:
            return True
        return any(breaker.state(now) is not State.CLOSED for breaker in self.method_breakers.values())

    async def handler(self, call: Call) -> Any:
        """Make a call here, and remember how it went.

        A call on the fast path does without this: its connection tells the node of it.
        """
        begun, passed = self.now(), None
        try:
            if not self.peer.uses:
                raise self._unlisted()
            passed = self.begins(call, begun)
            result = await self.channel.handler(call)
        except BaseException as error:
            if passed is not None:
                self.failed(begun, error, passed)
            raise
        if call.method.kind.streams_out:
            stream = StreamedCall(self, passed, begun, self._judge)  # pyright: ignore[reportArgumentType]  # `now` is no method
            return through(result, lambda items: WatchedItems(items, stream.ended, stream.began))
        self.succeeded(begun, self.now(), passed)
        return result

    # the outcome of calls: written out for speed, as every call to a node passes here

    def begins(self, call: Call, now: float) -> Passed:
        """A call is about to be made. Returns the breakers it has passed. Raises RpcError when one refuses it."""
        passed: Passed = ()
        breaker = self.breaker
        if breaker is not None:
            ticket = breaker.enter(now)
            if not ticket:
                raise self._refused(breaker, "", now)
            passed = ((breaker, ticket),)
        if self._has_method_breakers:
            passed = self._enter_method(call, now, passed)
        self.statistics.in_flight += 1
        return passed

    def succeeded(self, begun: float, now: float, passed: Passed) -> None:
        """A call has a result."""
        statistics = self.statistics
        if self.is_untimed:
            begun = self.counted_from(begun, now)
        statistics.in_flight -= 1
        statistics.succeeded(now, now - begun)
        if passed:
            for breaker, ticket in passed:
                breaker.leave(now, ticket, False)

    def counted_from(self, begun: float, now: float) -> float:
        """The begin of a call that has ended now, moved where its latency should not count."""
        if begun >= self._timed_from:
            self.is_untimed = now - self._timed_from < _FORGIVING_S
            return begun
        if self._timed_from == math.inf:  # the first call compares interfaces and fills caches
            self.is_untimed, self._timed_from = False, -math.inf
        return now - self.statistics.peak_s  # which changes nothing

    def failed(self, begun: float, error: BaseException, passed: Passed) -> None:
        """A call has failed, or was cancelled."""
        self._left(passed, begun, self._judge(error))

    def _enter_method(self, call: Call, now: float, passed: Passed) -> Passed:
        """Pass the breaker of the method, once that of the node is passed. Raises RpcError UNAVAILABLE."""
        breaker = self.method_breakers.get(call.method)
        if breaker is None:
            make = self._options.method_breaker
            if make is None or len(self.method_breakers) >= _MAX_METHOD_BREAKERS:
                return passed
            breaker = self.method_breakers[call.method] = make()
            self._listen(breaker, call.method.path)
        ticket = breaker.enter(now)
        if not ticket:
            for other, its in passed:
                other.leave(now, its, None)
            raise self._refused(breaker, call.method.path, now)
        return (*passed, (breaker, ticket))

    def _unlisted(self) -> RpcError:
        """The error of a call that was made while this node was there, and is awaited only now."""
        message = f"{self.address} is used no more: the registry lists it no longer"
        error = RpcError(Code.UNAVAILABLE, message, executed=False)
        error.endpoint = self.address
        error.names_nodes = True
        return error

    def _refused(self, breaker: Breaker, method: str, now: float) -> RpcError:
        about = f"the breaker of {method}" if method else "its breaker"
        state, wait_s = breaker.state(now), breaker.retry_at(now) - now
        if state is State.OPEN:
            then = f"it lets calls through again in {wait_s:.1f} s"
        else:
            then = "it lets only some calls through, until they succeed"
        message = f"{self.address}: {about} is {state.value}, as calls failed there lately; {then}"
        error = RpcError(Code.UNAVAILABLE, message, {"breaker": state.value}, executed=False)
        error.endpoint = self.address
        error.names_nodes = True
        return error

    def _listen(self, breaker: Breaker, method: str) -> None:
        def changed(old: State, new: State, why: str) -> None:
            self._on_breaker(self, method, f"{old.value} -> {new.value}, {why}")

        breaker.on_change(changed)

    def _judge(self, error: BaseException) -> bool | None:
        """Whether an error counts as a failure of this node; None to ignore it. Adds the node to the error."""
        if isinstance(error, Abandoned):
            return None  # that it has stalled is known
        if isinstance(error, RpcError):
            if not error.endpoint:
                error.endpoint = self.address
            if error.code is Code.UNAVAILABLE and self.peer.instance:
                error.details.setdefault("instance", self.peer.instance)
            if isinstance(error, Redirect):
                return None  # it is healthy, and has done nothing
            if error.executed is False and error.origin is not Origin.REMOTE:
                return None  # it has not reached the server; that it cannot be reached the peer knows
            if error.code is Code.UNAVAILABLE and error.origin is Origin.CONNECTION and not self.peer.up:
                # a lost connection is one failure, however many calls were in progress
                counted, self._losses = self._losses == self.peer.losses, self.peer.losses
                if counted:
                    return None
        return self._judge_error(error)

    def _left(self, breakers: Passed, begun: float, failed: bool | None) -> None:
        """A call has ended with an error. `failed` is what `_judge` says of it."""
        now, statistics = self.now(), self.statistics
        statistics.in_flight -= 1
        for breaker, ticket in breakers:
            breaker.leave(now, ticket, failed)
        if failed:
            self.count_failure(now, now - begun)
        elif failed is False:
            statistics.succeeded(now, now - begun)

    def count_failure(self, now: float, latency_s: float) -> None:
        """Count a call as a failure of this node."""
        self.statistics.failed(now, latency_s)
        self._on_failure(self, now)


class WarmingNode(Node):
    """A node whose weight grows while its server warms up."""

    __slots__ = ("_weight",)

    @property
    def weight(self) -> float:
        """As registered, less while the server warms up."""
        return self._weight * self.peer.warmth(self.now())

    @weight.setter
    def weight(self, weight: float) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]  # it can be set
        self._weight = weight
