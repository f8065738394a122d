"""Selects the server for a call, taking routers, circuit breakers and earlier attempts into account.

If the routers or breakers reject all ready nodes while others are connecting, a call waits for those instead of
failing.

With `Sticky`, `ByTag` or a hashing balancer, a node that is replacing its connection, for example after `max_age_s`,
remains a candidate. If a call belongs to that node, the call waits for it, for at most a tenth of its timeout.
"""

# The candidates are filtered by traffic rules, circuit breakers, routers and the call's earlier attempts, in that
# order. The balancer then picks one of the remaining nodes.
# This module handles calls that are retried, routed or traced, and all calls while a breaker is not closed. If a call
# has a `CallRoute`, each decision is recorded there. `known_nodes` provides the candidates.

import contextlib
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, cast

import msgspec

from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._core.call import Call, CallRouting, RuledCall
from rpcfw.balancer import Balancer, ConsistentHash, IpHash, RoundRobin, SmoothWeighted, WeightedRandom
from rpcfw.balancer.derived import Derived
from rpcfw.balancer.keys import ArgumentKey
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.router import Canary, Sticky

_MAX_LISTS = 64


class Reconnecting(Exception):
    """Raised if a call belongs to nodes that are replacing their connections. The call should wait for them."""


class _Rank(msgspec.Struct, frozen=True, order=True):
    """How suitable a node is for a call. Ranks compare field by field, and the lowest is the best.

    Without traffic rules, calls only go to the ready nodes. A rule can also select a "reserve" node: one that is
    reachable but not ready, because it is stalled, is ejected or has a worse priority. The last three fields order the
    reserve nodes. Ready nodes keep the defaults, so that the balancer chooses among all of them.
    """

    lacks_method: bool
    is_reserve: bool = False
    is_stalled: bool = False
    is_ejected: bool = False
    priority: int = 0


class RuledNodes:
    """A snapshot of a service's nodes, from which an operator's traffic rules choose. Implements `Candidates`.

    Args:
        nodes: All nodes.
        others: The registrations outside the client's subset (`ClusterOptions.subset`), which have no node.
        ready: The nodes that would receive a call if there were no traffic rules; see `known_nodes`.
        is_oneway: Whether the calls need no reply.
        lacking: The addresses of the nodes that do not have the called method.

    Attributes:
        known: All nodes, followed by `others`.
        reachable: The nodes that can take a call now.
        connecting: The nodes that are neither connected nor known to be unreachable.
        with_connecting: `reachable`, followed by `connecting`.
        with_others: `reachable`, followed by `others`. Empty if there are no others.
        state: A value that is equal for two snapshots if one can be used in place of the other.
        best: Returns those of the given nodes that have the best rank. Its results are cached.
    """

    def __init__(
        self,
        nodes: Collection[Node],
        others: Sequence[Any],
        ready: Sequence[Node],
        is_oneway: bool,
        lacking: frozenset[str],
    ) -> None:
        self.known: Sequence[Any] = (*nodes, *others)
        # A `one_way` peer uses datagrams and cannot reply, so it can only take calls that need no reply.
        self.reachable: Sequence[Any] = tuple(
            node for node in nodes if node.available and (is_oneway or not node.peer.one_way)
        )
        self.connecting = [node for node in nodes if node.peer.is_connecting]
        self.with_connecting = (*self.reachable, *self.connecting)
        self._lacking = lacking
        usual = set(ready)
        self._ranks: dict[Node, _Rank] = {}
        for node in self.reachable:
            if node in usual:
                self._ranks[node] = _Rank(lacks_method=node.address in lacking)
            else:
                self._ranks[node] = _Rank(
                    lacks_method=node.address in lacking,
                    is_reserve=True,
                    is_stalled=node.peer.stalled,
                    is_ejected=node.ejected,
                    priority=node.registration.priority,
                )
        self._suspected = {node for node, rank in self._ranks.items() if rank.is_stalled or rank.is_ejected}
        descriptions = [(node, node.registration, node.version) for node in nodes]
        self.state = self._ranks, descriptions, others, self.connecting
        self.with_others = (*self.reachable, *others) if others else ()
        self.best: Callable[[Sequence[Any]], Sequence[Node]] = Derived(self._best).of

    def _best(self, nodes: Sequence[Any]) -> Sequence[Node]:
        lowest = min(self._ranks[node] for node in nodes)
        return [node for node in nodes if self._ranks[node] == lowest]

    def has_method(self, nodes: Sequence[Node]) -> bool:
        """Return whether one of `nodes` may have the called method."""
        return any(node.address not in self._lacking for node in nodes)

    def is_failing(self, nodes: Sequence[Node], among: Sequence[Node], call: Call) -> bool:
        """Return whether every node that a traffic rule has selected is a poor choice for a call.

        If so, `config/rules/routing.py` skips the rule, provided that it allows failover. `among` has the candidates
        before the rule was applied, and `nodes` has those that the rule kept.

        A node is a poor choice if the call has already tried it. So is a stalled or ejected node, unless the best node
        in `among` is stalled or ejected too, in which case skipping the rule would not help.
        """
        tried = call.route.tried if call.route else ()
        has_better = self.best(among)[0] not in self._suspected
        return all(node.address in tried or (has_better and node in self._suspected) for node in nodes)


class NodeSelector:
    """Selects the node for a call by applying the circuit breakers, the routers and then the load balancer."""

    __slots__ = ("_balancer", "_has_breakers", "_lists", "_routers", "_service", "hashes_keys")

    def __init__(self, service: str, options: ClusterOptions, balancer: Balancer) -> None:
        self._service = service
        self._routers = options.routers
        self._has_breakers = options.breaker is not None or options.method_breaker is not None
        self._balancer = balancer
        self.hashes_keys = hashes_keys(balancer)
        self._lists: dict[tuple[Node, ...], tuple[Node, ...]] = {}

    def forget_lists(self) -> None:
        """Stop reusing earlier lists of nodes, whose labels or weights may have changed."""
        self._lists.clear()

    def _list_of(self, nodes: Iterable[Node]) -> Sequence[Node]:
        """Return the same object for the same nodes, because routers and balancers cache by identity."""
        if len(self._lists) > _MAX_LISTS:
            self._lists.clear()
        found = tuple(nodes)
        return self._lists.setdefault(found, found)

    def select(
        self,
        nodes: Sequence[Node],
        call: Call,
        now: float,
        balancer: Balancer | None = None,
        awaited: Collection[Node] = (),
    ) -> Node:
        """Select the node that should receive a call.

        Args:
            nodes: The candidates.
            call: The call.
            now: The current time.
            balancer: Replaces the client's balancer, if a traffic rule has its own.
            awaited: The reconnecting nodes for which the call can wait. Routers and hashing balancers still see them,
                so that a session, tag or key does not move to another server whenever a connection is replaced.

        Raises:
            RpcError: with code UNAVAILABLE if the routers or circuit breakers exclude every node.
            Reconnecting: if the routers select only nodes in `awaited`, or the key hashes to one of them.
        """
        route = call.route
        if awaited:
            nodes = self._list_of((*nodes, *awaited))
        nodes = self._permitted(nodes, call, now) if self._has_breakers else self._routed(nodes, call, now)
        if balancer is None:
            balancer = self._balancer
        if awaited:
            if self.hashes_keys and balancer.pick(nodes, call) in awaited:
                raise Reconnecting
            nodes = self._list_of(node for node in nodes if node not in awaited)
            if not nodes:
                raise Reconnecting
        if route is not None and route.tried:
            balancer = _balancer_for_retry(balancer, nodes, route.tried, now)
            untried = [node for node in nodes if node.address not in route.tried]
            if len(untried) != len(nodes):
                route.note(now, "cluster", f"preferring untried nodes: {len(untried)} of {len(nodes)}")
            nodes = untried or nodes
        node = nodes[0] if len(nodes) == 1 else cast(Node, balancer.pick(nodes, call))
        if route is not None:
            what = f"{type(balancer).__name__} of {len(nodes)}" if len(nodes) > 1 else "only candidate"
            latency_s = node.statistics.latency_s(now)
            latency = f"latency {latency_s * 1000:.3f} ms" if latency_s else "latency not measured yet"
            route.note(now, "balancer", f"{node.address}: {what}; {node.in_flight} in flight, {latency}")
        return node

    def _routed(
        self, nodes: Sequence[Node], call: Call, now: float, partly_open: Collection[str] = ()
    ) -> Sequence[Node]:
        """Apply the routers. `partly_open` has the addresses that only the called method's breaker has excluded."""
        for router in self._routers:
            # One failing method must not cost a session its state, so only this call leaves the session's node.
            if partly_open and isinstance(router, Sticky) and router._assigned_address(call) in partly_open:
                continue
            routed: Sequence[Any] = router.route(nodes, call)
            if call.route is not None and len(routed) != len(nodes):
                name = type(router).__name__
                left = ", ".join(node.address for node in routed) or "none"
                call.route.note(now, "router", f"{name} selected {len(routed)} of {len(nodes)} nodes: {left}")
            if not routed:
                raise unavailable(
                    f"{type(router).__name__} excludes all {len(nodes)} nodes of {self._service} "
                    f"for {call.method.path}; "
                    "check that the router's settings match the labels and versions of the nodes",
                    {},
                )
            nodes = routed
        return nodes

    def _permitted(self, nodes: Sequence[Node], call: Call, now: float) -> Sequence[Node]:
        """Apply the routers to the nodes whose circuit breakers allow a call, as if the others were down."""
        refusing = {node: None for node in nodes if not node.permits(call, now)}
        if not refusing:
            return self._routed(nodes, call, now)
        if call.route is not None:
            call.route.note(now, "breaker", f"open for {', '.join(node.address for node in refusing)}")
        if permitted := self._list_of(node for node in nodes if node not in refusing):
            partly_open = [
                node.address for node in refusing if node.breaker is None or node.breaker.permits(now)
            ]
            with contextlib.suppress(RpcError):
                return self._routed(permitted, call, now, partly_open)
        # The routers have no fallback. Route again with all nodes, so that the error names the right cause.
        routed = self._routed(nodes, call, now)
        if permitted := [node for node in routed if node not in refusing]:
            return permitted
        raise self._all_open(routed, call, now)

    def by_rules(
        self,
        routing: CallRouting,
        candidates: RuledNodes,
        call: RuledCall,
        now: float,
        awaited: Collection[Node],
    ) -> Node:
        """Select the best of the nodes that the traffic rules permit. Raises RpcError like `select`."""

        def pick(permitted: Sequence[Node], balancer: Balancer) -> Node:
            best = candidates.best(permitted)
            try:
                return self.select(best, call, now, balancer, awaited)
            except RpcError:
                if len(best) == len(permitted):
                    raise
                # Routers or breakers have excluded every node in `best`. Try again with the worse-ranked nodes too.
                return self.select(permitted, call, now, balancer, awaited)

        node: Node = routing.choose(candidates, call, self._balancer, pick)
        return node

    def _all_open(self, nodes: Sequence[Node], call: Call, now: float) -> RpcError:
        """Return the error for a call that the breakers of all nodes reject, with the time until one may allow it."""
        wait_s = max(0.0, min(_permitted_at(node, call, now) for node in nodes) - now)
        return unavailable(
            f"the circuit breakers of all {len(nodes)} nodes of {self._service} are open after recent failures; "
            f"try again in {wait_s:.1f} s",
            {"retry_after_s": wait_s},
        )


def argument_keys(*policies: object) -> list[ArgumentKey]:
    """Return the keys from `by_argument` that some balancers and routers use."""
    keys = [policy._key for policy in policies if isinstance(policy, ConsistentHash | Sticky | Canary)]
    return [key for key in keys if isinstance(key, ArgumentKey)]


def hashes_keys(balancer: Balancer) -> bool:
    """Return whether a balancer sends the calls of one key to the same node in every client."""
    return isinstance(balancer, ConsistentHash | IpHash)


def _permitted_at(node: Node, call: Call, now: float) -> float:
    """Return the earliest time at which both of a node's breakers may allow a call."""
    breakers = node.breaker, node.method_breakers.get(call.method)
    times = [each.retry_at(now) for each in breakers if each is not None and not each.permits(now)]
    return max(times, default=now)


def _balancer_for_retry(
    balancer: Balancer, nodes: Sequence[Node], tried: Sequence[str], now: float
) -> Balancer:
    """Return the balancer that picks the node for a call that has already tried some.

    In a rotation, a retry uses up the turn of a healthy node. A node that keeps rejecting calls would then receive up
    to half of the first attempts, so its retries stay outside the rotation.
    """
    if not isinstance(balancer, RoundRobin | SmoothWeighted):
        return balancer
    has_penalty = any(node.statistics.penalty(now) > 1 for node in nodes if node.address in tried)
    return WeightedRandom() if has_penalty else balancer


def unavailable(message: str, details: dict[str, Any]) -> RpcError:
    """Create the UNAVAILABLE error that is raised when a call cannot be sent to any node."""
    error = RpcError(Code.UNAVAILABLE, message, details, origin=Origin.LOCAL, executed=False)
    error.names_nodes = True
    return error
