"""Selects the node for a call according to the routing rules of its service.

As with Dubbo's condition routers, the rules are filters, and a filter that leaves no node is skipped. As in Istio, a
canary's percentage does not depend on the number of its nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rpcfw import balancer as balancers
from rpcfw._core.call import Call, RuledCall
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.method_names import selectors
from rpcfw.balancer import Balancer, Node
from rpcfw.config.rules.model import Route, Selector, TargetRules
from rpcfw.config.rules.weights import WeightRule
from rpcfw.errors import RpcError
from rpcfw.router import ByTag
from rpcfw.router.derived import Derived, weighted

logger = get_logger("rpcfw.rules")

Pick = Callable[[Sequence[Node], Balancer], Node]


class _Filter(NamedTuple):
    name: str
    apply: Callable[[Sequence[Node], Call], Sequence[Node]]


def new_balancer(name: str) -> Balancer:
    """Create a built-in balancer from its name in a rule, such as `round_robin`."""
    made: Balancer = getattr(balancers, name.title().replace("_", ""))()
    return made


def note(call: Call, what: str) -> None:
    """Record a rule's decision in the call's route, if it has one."""
    if call.route is not None:
        call.route.note(asyncio.get_running_loop().time(), "rule", what)


class Routing:
    """One version of a service's routing rules.

    Args:
        service: The name of the service.
        rules: The service's rules.
        balancer: The balancer that a rule selected, if any.
    """

    def __init__(self, service: str, rules: TargetRules, balancer: Balancer | None) -> None:
        self._service = service
        self._rules = rules
        self._balancer = balancer
        self._weights = {address: weight for address, weight in rules.weight.items() if weight}
        self._weighted: WeightRule | None = None
        self._reported: set[str] = set()
        self._enabled: list[_Filter] = []
        if disabled := {address for address, is_disabled in rules.disabled.items() if is_disabled}:
            self._enabled.append(self._filter("disabled", lambda node: node.endpoint.address not in disabled))
        if drained := rules.weight.keys() - self._weights.keys():
            self._enabled.append(self._filter("weight 0", lambda node: node.endpoint.address not in drained))
        # The order must not depend on the document, because stores and merges may reorder keys.
        routes = sorted(rules.route.items(), key=lambda item: (-_conditions(item[1]), item[0]))
        self._routes = [(route, self._selecting(f"route {name}", route)) for name, route in routes]
        self._tag: list[_Filter] = []
        if rules.by_tag is not None:
            router = ByTag(rules.by_tag, label=rules.by_tag)
            self._tag.append(_Filter(f"{service} by_tag", router.route))
        self._canary: list[_Filter] = []
        self._stable: list[_Filter] = []
        if (canary := rules.canary) is not None:
            name = f"canary {canary.percent:g}%"
            self._canary.append(self._selecting(name, canary))
            self._stable.append(self._filter(f"{name} (stable)", lambda node: not _selects(canary, node)))

    @property
    def is_empty(self) -> bool:
        """Whether no rule affects the choice of a node."""
        return not (
            self._enabled or self._routes or self._tag or self._canary or self._weights or self._balancer
        )

    def lacks_nodes(self, nodes: Sequence[Node], call: RuledCall) -> bool:
        """Return whether a rule leaves none of `nodes` for the call."""
        for rule in self._filters(call):
            nodes = nodes and rule.apply(nodes, call)
        return not nodes

    def choose(self, nodes: Sequence[Node], call: RuledCall, balancer: Balancer, pick: Pick) -> Node:
        """Return the node for a call. See `CallRules.choose`."""
        if self._balancer is not None:
            balancer = self._balancer
            note(call, f"{self._service} balancer: {self._rules.balancer}")
        if self._weights:
            balancer = self._weighted = self._weighted or WeightRule(self._weights, balancer)
            note(call, f"{self._service} weight: set for {len(self._weights)} nodes")
        applied: list[tuple[_Filter, Sequence[Node]]] = []
        tried = call.route.tried if call.route is not None else ()
        for rule in self._filters(call):
            left = rule.apply(nodes, call)
            if not left:
                self._ignore(rule, call)
            elif tried and rule in self._canary and all(node.endpoint.address in tried for node in left):
                note(call, f"{rule.name}: ignored, because the call already failed there")
            else:
                note(call, f"{rule.name}: selected {len(left)} of {len(nodes)} nodes")
                applied.append((rule, nodes))
                nodes = left
        dropped: list[_Filter] = []
        while True:
            try:
                node = pick(nodes, balancer)
                break
            except RpcError as error:  # the client's routers or circuit breakers exclude all of `nodes`
                # A disabled node stays disabled while the breakers of the others are open.
                if not applied or (applied[-1][0] in self._enabled and "retry_after_s" in error.details):
                    raise
                rule, nodes = applied.pop()
                dropped.append(rule)
        for rule in dropped:
            self._ignore(rule, call)
        return node

    def _filters(self, call: RuledCall) -> list[_Filter]:
        """Return the filters for a call. A matching route takes precedence over a tag, and a tag over the canary."""
        metadata = call.metadata if self._routes or self._tag else {}
        for route, rule in self._routes:
            is_method = not route.methods or _is_named(call.method.service, call.method.name, route.methods)
            if is_method and all(
                metadata.get(key) in (text, text.encode()) for key, text in route.metadata.items()
            ):
                return [*self._enabled, rule]
        canary = self._rules.canary
        if metadata.get(self._rules.by_tag or ""):
            return [*self._enabled, *self._tag]
        if canary is not None and call.draw < canary.percent:
            return [*self._enabled, *self._canary]
        return [*self._enabled, *self._stable, *self._tag]

    def _selecting(self, name: str, selector: Selector) -> _Filter:
        return self._filter(name, lambda node: _selects(selector, node))

    def _filter(self, name: str, keeps: Callable[[Node], bool]) -> _Filter:
        def select(nodes: Sequence[Node]) -> Sequence[Node]:
            # Nodes that registered with weight 0 must not receive calls only because a rule leaves no others.
            serving = set(weighted(nodes))
            left = [node for node in nodes if keeps(node)]
            return (
                left
                if any(node in serving or node.endpoint.address in self._weights for node in left)
                else []
            )

        kept = Derived(select)
        return _Filter(f"{self._service} {name}", lambda nodes, _: kept.of(nodes))

    def _ignore(self, rule: _Filter, call: Call) -> None:
        note(call, f"{rule.name}: ignored, because it would leave no instance")
        if rule.name not in self._reported:
            self._reported.add(rule.name)
            logger.warning("ignoring the rule %r while it would leave no instance", rule.name)


def _conditions(route: Route) -> int:
    return len(route.metadata) + bool(route.methods)


def _is_named(service: str, method: str, names: Sequence[str]) -> bool:
    known = selectors(service, method)[:-1]
    return method in names or any(name in known or f"{service}/{name}" in known for name in names)


def _selects(selector: Selector, node: Node) -> bool:
    return (
        all(node.labels.get(name) == value for name, value in selector.labels.items())
        and (not selector.version or selector.version == node.version)
        and (not selector.addresses or node.endpoint.address in selector.addresses)
    )
