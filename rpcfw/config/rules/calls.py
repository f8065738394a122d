"""Attaches the current traffic rules to a client's calls. Calls of services without rules pass unchanged."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rpcfw._core.call import Call, Handler, RuledCall, serving
from rpcfw._core.call_route import CallRoute
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.method_names import selectors
from rpcfw.balancer import Balancer, ClockAware, Node
from rpcfw.config.rules.follower import Follower
from rpcfw.config.rules.model import METHOD_RULES, Rules, TargetRules
from rpcfw.config.rules.routing import Pick, Routing, new_balancer, note

_NO_RULES = TargetRules()
_NOT_ROUTING: dict[str, None] = dict.fromkeys(METHOD_RULES)


@dataclasses.dataclass(frozen=True, slots=True)
class _MethodRules:
    """Implements `CallRules`. `timeout` and `retries` hold the value and the target that it was set for."""

    timeout: tuple[float, str] | None
    retries: tuple[int, str] | None
    routing: Routing | None

    def attempts(self, call: Call) -> int | None:
        if self.retries is None:
            return None
        note(call, f"{self.retries[1]} retries: {self.retries[0]}")
        return self.retries[0] + 1

    def lacks_nodes(self, nodes: Sequence[Node], call: RuledCall) -> bool:
        return self.routing is not None and self.routing.lacks_nodes(nodes, call)

    def choose(self, nodes: Sequence[Node], call: RuledCall, balancer: Balancer, pick: Pick) -> Node:
        return (
            pick(nodes, balancer)
            if self.routing is None
            else self.routing.choose(nodes, call, balancer, pick)
        )


class Subscription:
    """One client's view of the rules, with the state of its balancers. Implements `ClientRules`.

    Args:
        acquire: Returns the follower for the running event loop, and counts this client as one of its users.
    """

    def __init__(self, acquire: Callable[[], Follower]) -> None:
        self._acquire = acquire
        self._follower: Follower | None = None
        self._closed = False
        self._random = new_rng().random
        self._version: Rules | None = None
        self._targets: dict[str, _MethodRules | None] = {}
        self._routings: dict[str, tuple[TargetRules, Routing]] = {}
        self._balancers: dict[tuple[str, str], Balancer] = {}

    def start(self) -> None:
        """Start following the rules on the running event loop."""
        if self._follower is None and not self._closed:
            self._follower = self._acquire()

    async def close(self) -> None:
        """Stop following the rules."""
        follower, self._follower, self._closed = self._follower, None, True
        if follower is not None:
            await follower.release()

    def with_timeouts(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls get their rules, including the timeout."""
        return lambda call: self._send(handler, call, sets_timeout=True)

    def without_timeouts(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls get their rules, but keep their deadline."""
        return lambda call: (
            handler(call) if isinstance(call, RuledCall) else self._send(handler, call, sets_timeout=False)
        )

    def _send(self, handler: Handler, call: Call, *, sets_timeout: bool) -> Awaitable[Any]:
        follower = self._follower
        if follower is None or not follower.is_ready:
            return self._send_when_ready(handler, call, sets_timeout=sets_timeout)
        if follower.rules is not self._version:
            self._compile(follower.rules)
        method = call.method
        if method.path not in self._targets:
            self._targets[method.path] = self._rules_of(method.service, method.name, follower.rules)
        rules = self._targets[method.path]
        return handler(call if rules is None else self._attach(call, rules, sets_timeout=sets_timeout))

    async def _send_when_ready(self, handler: Handler, call: Call, *, sets_timeout: bool) -> Any:
        self.start()
        if (follower := self._follower) is not None:
            # Leave half of the time for the call itself, in case the store is down.
            await follower.wait(call.remaining_s(asyncio.get_running_loop()) / 2)
            if follower.is_ready:
                return await self._send(handler, call, sets_timeout=sets_timeout)
        return await handler(self._attach(call, _MethodRules(None, None, None), sets_timeout=False))

    def _attach(self, call: Call, rules: _MethodRules, *, sets_timeout: bool) -> RuledCall:
        deadline, route = call.deadline, call.route
        if sets_timeout and rules.timeout is not None:
            timeout_s, target = rules.timeout
            origin = serving()
            inherited = math.inf if origin is None or origin.is_over else origin.deadline
            deadline = min(asyncio.get_running_loop().time() + timeout_s, inherited)
            if deadline != inherited:
                note(call, f"{target} timeout_s: {timeout_s:g}")
        if route is None and rules.routing is not None:
            route = CallRoute()  # a call with a route does not take the cluster's fast path
        return RuledCall(
            call.method,
            call.arguments,
            deadline,
            call.metadata_bytes,
            call.reply_metadata,
            call.exchange,
            route,
            call.traffic,
            call.wait_for_ready,
            rules=rules,
            draw=self._random() * 100,
        )

    def _compile(self, version: Rules) -> None:
        """Switch to a new version of the rules, keeping the routers and balancers whose rules did not change."""
        tables, routings, balancers = version.services, self._routings, self._balancers
        self._version, self._targets, self._routings, self._balancers = version, {}, {}, {}
        for service, table in tables.items():
            balancer = None
            if table.balancer is not None:
                key = (service, table.balancer)
                balancer = self._balancers[key] = balancers.get(key) or new_balancer(table.balancer)
                if isinstance(balancer, ClockAware):
                    balancer.use_clock(asyncio.get_running_loop().time)
            rules, known = table.model_copy(update=_NOT_ROUTING), routings.get(service)
            if known is None or known[0] != rules:
                known = rules, Routing(service, rules, balancer)
            if not known[1].is_empty:
                self._routings[service] = known

    def _rules_of(self, service: str, method: str, version: Rules) -> _MethodRules | None:
        timeout = retries = None
        for name in reversed(selectors(service, method)):
            table = version.services.get(name, _NO_RULES)
            timeout = timeout if table.timeout_s is None else (table.timeout_s, name)
            retries = retries if table.retries is None else (table.retries, name)
        routing = self._routings[service][1] if service in self._routings else None
        return _MethodRules(timeout, retries, routing) if timeout or retries or routing else None
