"""Sends each call to one of the servers (nodes) that provide the requested service."""

# Most calls use `fast_path`. `call_with_routing` handles calls that are retried, routed or traced, and all calls while
# a breaker is not closed. `known_nodes` tracks the nodes.

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Sequence
from typing import Any

import msgspec

from rpcfw._client.cluster.choice import Choice, RuledNodes, unavailable
from rpcfw._client.cluster.handover import moved
from rpcfw._client.cluster.known_nodes import KnownNodes, PoolOwner
from rpcfw._client.cluster.missing_methods import Reroute
from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.priority import active_priority
from rpcfw._core.call import Call, CallRouting, Recover, RuledCall
from rpcfw._core.call_route import CallRoute, ExactRoute, Outcomes
from rpcfw._core.items import Items
from rpcfw._core.runtime.deadlines import LATE_S
from rpcfw._protocols.calls.attempts import Abandoned, Unsent
from rpcfw.balancer import ClockAware
from rpcfw.detector import EjectionDecision
from rpcfw.errors import Code, RpcError
from rpcfw.middleware.repeated_streams import RepeatedReply, with_source

_MAX_LISTED_NODES = 5
"""The maximum number of nodes listed in an error message."""
_MAX_URGENT_NODES = 10
"""How many nodes connect without waiting for their turn, if a traffic rule needs them."""
_NO_CANARY = 100.0
"""A call goes to a canary if its draw is below the canary's percentage, which this value never is."""


class Pool(KnownNodes):
    """Distributes calls among the servers (nodes) that provide one service."""

    def __init__(self, service: str, owner: PoolOwner) -> None:
        super().__init__(service, owner)
        if isinstance(owner.balancer, ClockAware):
            owner.balancer.use_clock(self._loop.time)
        self._choice = Choice(service, owner.options, owner.balancer)
        self._ruled: dict[tuple[bool, frozenset[str]], tuple[int, RuledNodes]] = {}

    def _waits(self, call: Call) -> bool:
        return self._owner.wait_for_ready if call.wait_for_ready is None else call.wait_for_ready

    async def ready(self, count: int) -> None:
        """Wait until at least `count` nodes are available. Raise `RpcError` if the client is closed while waiting."""
        while len(self._ready) < count:
            if self._closed:
                raise unavailable("this client was closed", {"waited_s": 0.0})
            await self._waiting.next_change()

    # Routing

    async def call_with_routing(self, call: Call, recover: Recover | None) -> Any:
        """Send a call to one node or broadcast it to all nodes, passing failures to the `recover` callback."""
        while True:
            began = self._loop.time()
            try:
                if call.route is not None and call.route.every:
                    return await self._call_every(call)
                return await self._call_at_one(call)
            except Abandoned as error:
                call = moved(call, error, self._loop.time())
            except Unsent:
                pass  # its connection closed while it was queued, so any node may take it
            except RpcError as error:
                if recover is None:
                    raise
                again = recover(call, began, error)
                break
        return await again

    async def _call_at_one(self, call: Call) -> Any:
        """Send a call to one node, and to another if that node lacks the method."""
        kind, source = call.method.kind, None
        if kind.streams_in:
            call, source = with_source(call)
        while True:
            node = await self._choose(call)
            if call.route is not None and node.address not in call.route.tried:
                call.route.tried.append(node.address)
            reroute = Reroute(self._missing, node, call, source)
            try:
                result = await self._owner.send_to_node(node, call)
            except RpcError as error:
                if reroute.wait_s(error) is None:
                    raise
                continue
            if kind.streams_out and node.endpoint.is_grpc:  # the rejection arrives in place of the first item
                resend = functools.partial(self.call_with_routing, recover=None)
                return Items(RepeatedReply(resend, call, result, reroute))
            return result

    async def _call_every(self, call: Call) -> Outcomes:
        """Broadcast a call, and return each node's address with its result or exception."""
        await self._try_all(call, call.deadline)
        nodes = active_priority(self.nodes.values())
        if not call.method.oneway:
            nodes = [node for node in nodes if not node.peer.one_way] or nodes
        if not nodes or (self._waits(call) and not any(node.peer.up for node in nodes)):
            raise self._no_node_error(call)
        outcomes = await asyncio.gather(*(self._at(node, call) for node in nodes), return_exceptions=True)
        return Outcomes((node.address, outcome) for node, outcome in zip(nodes, outcomes, strict=True))

    async def servers(self, call: Call) -> tuple[dict[str, bool], set[str]]:
        """Return whether each address is up, and those that the routers prefer. Raises RpcError if none is up."""
        await self._try_all(call, self._loop.time() + self._options.wait_s)
        servers = {node.address: node.peer.up for node in self.nodes.values() if not node.peer.one_way}
        if not any(servers.values()):
            raise self._no_node_error(call)
        nodes: Sequence[Any] = self._replying
        for router in self._options.routers:
            with contextlib.suppress(Exception):  # the call lacks the metadata that middleware would add
                nodes = nodes and router.route(nodes, call)
        return servers, {node.address for node in nodes}

    async def _try_all(self, call: Call, deadline: float) -> None:
        wait = self._wait_for(call, deadline)
        while not self._all_tried(call) and not self._closed:
            if wait.is_over() and not self._extend(wait):
                return
            await self._waiting.changes_before(wait.ends_at)

    def _wait_for(self, call: Call, deadline: float) -> Wait:
        return Wait(self._loop, math.inf if self._waits(call) else self._options.wait_s, deadline)

    def _extend(self, wait: Wait) -> bool:
        """Restart a wait if the client has not yet tried all nodes. Return whether any time is left."""
        return self._has_untried_nodes() and wait.restart()

    def _has_untried_nodes(self) -> bool:
        """Return whether first connection attempts are queued, or were queued and may still be in progress."""
        return self._first_attempts.had_queue(self._options.attempt_s) and bool(self._index.connecting())

    def _all_tried(self, call: Call) -> bool:
        if self._waits(call) and not any(node.peer.up for node in self.nodes.values()):
            return False
        return bool(self.nodes) and all(node.peer.up or node.peer.attempted for node in self.nodes.values())

    async def _at(self, node: Node, call: Call) -> Any:
        if not node.peer.up:
            raise unavailable(f"{node.address} cannot be reached: {node.peer.reason}", {})
        try:
            return await self._owner.send_to_node(node, call)
        except Unsent:
            return await self._owner.send_to_node(node, call)  # retry on another connection

    async def _choose(self, call: Call) -> Node:
        """Select the node for a call. Raise `RpcError` if no node becomes available before the timeout."""
        wait = self._wait_for(call, call.deadline)
        in_time = not wait.is_over()
        halfway = (self._loop.time() + call.deadline) / 2
        is_noted = False
        while True:
            now = self._loop.time()
            if now >= halfway:
                call = _without_canary(call)
            if (node := self._choose_now(call, now, may_wait=in_time)) is not None:
                return node
            in_time = in_time or self._extend(wait)
            self._check_may_wait(call, in_time=in_time)
            if call.route is not None and not is_noted:
                is_noted = True
                call.route.note(
                    now, "cluster", f"waiting for a node: {call.route.pinned or self._no_node_reason()}"
                )
            ends_at = wait.ends_at
            if now < halfway and isinstance(call, RuledCall):
                ends_at = min(halfway, ends_at)
            in_time = await self._waiting.changes_before(ends_at) or not wait.is_over()

    def _choose_now(self, call: Call, now: float, *, may_wait: bool) -> Node | None:
        """Return the node for a call, or None if the call should wait."""
        self._refresh_stale()
        if call.route is not None and call.route.pinned is not None:
            return self._pinned_node(call.route.pinned, call, now)
        nodes = self._ready if call.method.oneway else self._replying
        if not nodes:
            return None
        try:
            return self._best_of(nodes, call, now, may_wait=may_wait)
        except RpcError:
            if self._has_untried_nodes() and may_wait:
                return None  # the routers may accept one of those
            raise

    def _pinned_node(self, address: str, call: Call, now: float) -> Node | None:
        """Return the node at an address even if it is ejected, because the call cannot go anywhere else."""
        node = self.nodes.get(address)
        if node is None:
            return None
        if not node.peer.up:
            node.peer.start(self._retries)  # without waiting for its turn
            return None
        return node if type(call.route) is ExactRoute else self._choice.narrow([node], call, now)

    def _best_of(self, nodes: Sequence[Node], call: Call, now: float, *, may_wait: bool) -> Node | None:
        if isinstance(call, RuledCall) and call.rules.routing is not None:
            return self._by_rules(nodes, call, now, may_wait=may_wait)
        if self._missing and call.method.path in self._missing:
            if (node := self._node_with_method(nodes, call, now)) is not None:
                return node
            if may_wait and self._index.connecting():
                return None
        return nodes[0] if type(call.route) is ExactRoute else self._choice.narrow(nodes, call, now)

    def _check_may_wait(self, call: Call, *, in_time: bool) -> None:
        """Raise `RpcError` unless a call without a node should keep waiting."""
        route = call.route
        if self._closed:
            raise unavailable("this client was closed", {"waited_s": 0.0})
        if route is not None and route.pinned is not None:
            if not in_time or (route.redirects and self._is_target_unreachable(route)):
                raise self._pinned_node_error(call, route)
        elif not in_time:
            raise self._no_node_error(call)

    def _by_rules(self, ready: Sequence[Node], call: RuledCall, now: float, *, may_wait: bool) -> Node | None:
        """Return the node for a call that has routing rules, or None if the call should wait."""
        routing = call.rules.routing
        assert routing is not None
        nodes = self._ruled_nodes(ready, call)
        if len(nodes.reachable) < len(nodes.known):
            is_better_coming = self._seek_better_nodes(routing, nodes, call)
            if is_better_coming and may_wait:
                return None
        node = self._choice.by_rules(routing, nodes, call, now)
        if self._outlier is not None and self._outlier.out and not routing.excludes(node):
            for each in self.nodes.values():  # excluded nodes must not count toward `max_ejected`
                if each.ejected and routing.excludes(each, always=True):
                    returned = EjectionDecision(each.address, False, now, "a traffic rule excludes it")
                    self._apply([returned, *self._outlier.forget(each.address)])
                    self._refresh_soon()
        return node

    def _ruled_nodes(self, ready: Sequence[Node], call: Call) -> RuledNodes:
        """Return the candidates for a call. They are cached until the next refresh."""
        key = call.method.oneway, frozenset(self._missing.get(call.method.path, ()))
        refresh, cached = self._ruled.get(key, (-1, None))
        if cached is not None and refresh == self._refreshes:
            return cached
        others = [
            each
            for address, each in self.listed.items()
            if address not in self.nodes and address not in self._membership.extra
        ]
        nodes = RuledNodes(self.nodes.values(), others, ready, *key)
        if cached is not None and cached.state == nodes.state:
            nodes = cached  # balancers keep their position for as long as they receive the same list
        self._ruled = {each: entry for each, entry in self._ruled.items() if entry[0] >= self._refreshes - 1}
        self._ruled[key] = self._refreshes, nodes
        return nodes

    def _seek_better_nodes(self, routing: CallRouting, nodes: RuledNodes, call: RuledCall) -> bool:
        """Connect to nodes that suit a call better than the reachable ones, and return whether to wait for them."""
        permitted, penalty, is_forced = routing.permitted(nodes.reachable, nodes.known, call)
        if nodes.connecting:
            lowest = min(node.registration.priority for node in permitted)
            if not nodes.has_method(permitted) or any(
                node.registration.priority < lowest for node in nodes.connecting
            ):
                return True
        if penalty and self._connect_for_rules(routing, nodes, call, penalty):
            return True
        # A call keeps its rules, so it must not wait forever for a rule that the operator may remove.
        if not is_forced or (call.deadline == math.inf and self._waits(call)):
            return False
        _, _, matches_no_known_node = routing.permitted(nodes.known, nodes.known, call)
        return not matches_no_known_node

    def _connect_for_rules(
        self, routing: CallRouting, nodes: RuledNodes, call: RuledCall, penalty: int
    ) -> bool:
        """Connect to nodes that may satisfy a call's unmet rules. Return whether there are any."""
        if nodes.connecting and not self._first_attempts.had_queue(self._options.attempt_s):
            return True  # all attempts have started, so they end soon
        if better := _better_among(nodes.expected, routing, nodes, call, penalty):
            for node in better[:_MAX_URGENT_NODES]:
                node.peer.start(self._retries)
            return True
        if self._options.subset and (entries := _better_among(nodes.wider, routing, nodes, call, penalty)):
            self._change_nodes(self._membership.extend(entries))
            self._refresh_soon()  # another service may already have connected to them
            return True
        return False

    def _node_with_method(self, ready: Sequence[Node], call: Call, now: float) -> Node | None:
        """Select a node that is not known to lack the call's method. Ejected and standby nodes are a last resort."""
        lacking = self._missing[call.method.path]
        others = (node for node in self.nodes.values() if node.available and not node.peer.one_way)
        nodes = [node for node in ready if node.address not in lacking] or active_priority(
            node for node in others if node.address not in lacking
        )
        try:
            return self._choice.narrow(nodes, call, now) if nodes else None
        except RpcError as error:
            if "retry_after_s" in error.details:  # the circuit breakers are open
                raise
            return None  # the routers only allow nodes that lack the method

    # Errors

    def _no_node_reason(self) -> str:
        problem = self._owner.problem()
        if not self._known:
            return f"the registry has not answered yet{': ' + problem if problem else ''}"
        if not self.nodes:
            return f"the registry lists no servers for {self.service}{'; ' + problem if problem else ''}"
        reasons = [
            f"{node.address}: {node.peer.reason or ('unhealthy' if node.peer.up else 'not connected')}"
            for node in list(self.nodes.values())[:_MAX_LISTED_NODES]
        ]
        more = len(self.nodes) - len(reasons)
        return "; ".join(reasons) + (f"; and {more} more" if more > 0 else "")

    def _no_node_error(self, call: Call) -> RpcError:
        message = f"no server is reachable for {self.service}: {self._no_node_reason()}"
        if self._waits(call) and not self._closed:
            return _waited_until_deadline(message)
        return unavailable(message, {"waited_s": self._options.wait_s})

    def _is_target_unreachable(self, route: CallRoute) -> bool:
        """Return whether the target of a redirect is unknown or unreachable."""
        node = self.nodes.get(route.pinned or "")
        return route.pinned is not None and (node is None or node.peer.attempted)

    def _pinned_node_error(self, call: Call, route: CallRoute) -> RpcError:
        """Create the error for a call that is pinned to an unavailable server."""
        # The error details omit `waited_s`, which allows the `Retry` middleware to retry the call.
        if route.redirects and route.pinned not in self.nodes:
            known = ", ".join(list(self.nodes)[:_MAX_LISTED_NODES])
            return unavailable(
                f"redirect target {route.pinned} is not one of this client's nodes: {known}", {}
            )
        message = f"the call is pinned to {route.pinned}, which cannot be reached"
        if self._waits(call) and not route.redirects:
            return _waited_until_deadline(f"{message}: {self._no_node_reason()}")
        return unavailable(message, {})


def _without_canary(call: Call) -> Call:
    """Return a call that no longer waits for a canary to connect, unless a rule forces that."""
    if (
        isinstance(call, RuledCall)
        and call.rules.routing is not None
        and not call.rules.routing.forces_canary
    ):
        return msgspec.structs.replace(call, draw=_NO_CANARY)
    return call


def _better_among(
    candidates: Sequence[Any], routing: CallRouting, nodes: RuledNodes, call: RuledCall, penalty: int
) -> list[Any]:
    """Return the unconnected nodes or registrations that may satisfy more rules than the reachable nodes.

    The candidates start with the reachable nodes, whose penalty for unmet rules is `penalty`.
    """
    unconnected = candidates[len(nodes.reachable) :]
    if not unconnected:
        return []
    found, new_penalty, _ = routing.permitted(candidates, nodes.known, call)
    if new_penalty < penalty:
        return [each for each in found if not (isinstance(each, Node) and each.available)]
    if not routing.uses_versions:
        return []
    # Only a native connection reveals a version that the registry lacks.
    return [each for each in unconnected if not each.version and not each.endpoint.is_grpc]


def _waited_until_deadline(reason: str) -> RpcError:
    message = f"wait_for_ready is set, and the deadline expired; {reason}"
    error = RpcError(Code.DEADLINE_EXCEEDED, message, executed=False)
    error.names_nodes = True
    return error


class Wait:
    """A timeout for a call that is waiting for an available node.

    The timeout restarts by itself, once, if this process was paused during the wait.

    Attributes:
        ends_at: the time at which the wait ends.
    """

    __slots__ = ("_again", "_deadline", "_loop", "_wait_s", "ends_at")

    def __init__(self, loop: asyncio.AbstractEventLoop, wait_s: float, deadline: float) -> None:
        self._loop = loop
        self._wait_s = wait_s
        self._deadline = deadline
        self._again = True
        self.ends_at = min(deadline, loop.time() + wait_s)

    def is_over(self) -> bool:
        """Return whether the wait has timed out."""
        now = self._loop.time()
        if self._again and now - self.ends_at > LATE_S:
            self._again = False
            self.restart()
        return now >= self.ends_at

    def restart(self) -> bool:
        """Start the wait again, and return whether any time is left."""
        now = self._loop.time()
        self.ends_at = min(self._deadline, now + self._wait_s)
        return now < self.ends_at
