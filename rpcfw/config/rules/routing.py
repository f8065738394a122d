"""Selects the node for a call according to the routing rules of its service.

As with Dubbo's condition routers, the rules are filters, and a filter that leaves no node is skipped unless it is
forced. They filter all reachable nodes, so ejection and circuit breakers only choose among the permitted ones. As in
Istio, a canary's percentage does not depend on the number of its nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rpcfw import balancer as balancers
from rpcfw._client.cluster.choice import unavailable
from rpcfw._core.call import Call, Candidates, RuledCall
from rpcfw._core.text.logs import get_logger
from rpcfw.balancer import Balancer, Node
from rpcfw.config.rules.matching import is_named, selects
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
    is_forced: bool = False


def new_balancer(name: str) -> Balancer:
    """Create a built-in balancer from its name in a rule, such as `round_robin`."""
    made: Balancer = getattr(balancers, name.title().replace("_", ""))()
    return made


def note(call: Call, what: str) -> None:
    """Record a rule's decision in the call's route, if it has one."""
    if call.route is not None:
        call.route.note(asyncio.get_running_loop().time(), "rule", what)


def blame(error: RpcError, rule: str) -> RpcError:
    """Add the name of the rule that caused an error to its message and details."""
    if "rule" not in error.details:
        error.message, error.details = (
            f"{error.message} (traffic rule: {rule})",
            {**error.details, "rule": rule},
        )
    return error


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
            router = ByTag(rules.by_tag, label=rules.by_tag, fallback=not rules.force)
            self._tag.append(_Filter(f"{service} by_tag", router.route, bool(rules.force)))
        self._canary: list[_Filter] = []
        self._stable: list[_Filter] = []
        if (canary := rules.canary) is not None:
            name = f"canary {canary.percent:g}%"
            self._canary.append(self._selecting(name, canary))
            self._stable.append(
                self._filter(f"{name} (stable)", lambda node: not selects(canary, node), canary.force)
            )
        self._rolled_back = self._stable if canary and not canary.percent else []
        self._exclusions = self._enabled + self._rolled_back

    @property
    def is_empty(self) -> bool:
        """Whether no rule affects the choice of a node."""
        return not (
            self._enabled or self._routes or self._tag or self._canary or self._weights or self._balancer
        )

    def lacking(self, candidates: Candidates, call: RuledCall) -> set[str]:
        """See `CallRules.lacking`."""
        nodes, found = candidates.reachable, set[str]()
        for rule in self._filters(call, candidates.known):
            if not (left := nodes and rule.apply(nodes, call)):
                found.add(
                    "forced" if rule.is_forced else "exclusion" if rule in self._exclusions else "other"
                )
            nodes = left or nodes
        return found

    def check_sole(self, nodes: Sequence[Any], call: RuledCall) -> None:
        """Raise RpcError if a forced rule excludes the only server of a client."""
        for rule in self._filters(call, nodes):
            if not rule.apply(nodes, call):
                self._ignore(rule, call)

    def choose(self, candidates: Candidates, call: RuledCall, balancer: Balancer, pick: Pick) -> Node:
        """Return the node for a call. See `CallRules.choose`."""
        if self._balancer is not None:
            balancer = self._balancer
            note(call, f"{self._service} balancer: {self._rules.balancer}")
        if self._weights:
            balancer = self._weighted = self._weighted or WeightRule(self._weights, balancer)
            note(call, f"{self._service} weight: set for {len(self._weights)} nodes")
        applied: list[tuple[_Filter, Sequence[Node]]] = []
        nodes = candidates.reachable
        for rule in self._filters(call, candidates.known):
            left = rule.apply(nodes, call)
            if not left or not (rule in self._exclusions or candidates.has_method(left)):
                self._ignore(rule, call)
            elif self._yields(rule) and candidates.is_failing(left, nodes, call):
                note(call, f"{rule.name}: ignored, because its instances are failing")
            else:
                note(call, f"{rule.name}: selected {len(left)} of {len(nodes)} nodes")
                applied += [(rule, nodes)] * (len(left) < len(nodes))
                nodes = left
        dropped: list[_Filter] = []
        while True:
            try:
                node = pick(nodes, balancer)
                break
            except RpcError as error:  # the client's routers or circuit breakers exclude all of `nodes`
                if not applied:
                    raise
                rule, nodes = applied.pop()
                if rule.is_forced or ("retry_after_s" in error.details and not self._yields(rule)):
                    raise blame(error, rule.name) from None
                dropped.append(rule)
        for rule in dropped:
            self._ignore(rule, call)
        return node

    def _yields(self, rule: _Filter) -> bool:
        """Return whether a rule gives way to failures. Only a canary's share does, which stable instances take."""
        return rule in self._canary and not rule.is_forced

    def _filters(self, call: RuledCall, known: Sequence[Node]) -> list[_Filter]:
        """Return the filters for a call. A matching route takes precedence over a tag, and a tag over the canary."""
        metadata = call.metadata if self._routes or self._tag else {}
        for route, rule in self._routes:
            is_method = not route.methods or is_named(call.method.service, call.method.name, route.methods)
            if is_method and all(
                metadata.get(key) in (text, text.encode()) for key, text in route.metadata.items()
            ):
                return self._with_exclusions(rule, call, known)
        canary = self._rules.canary
        if metadata.get(self._rules.by_tag or ""):
            return self._with_exclusions(self._tag[0], call, known)
        if canary is not None and call.draw < canary.percent:
            return [*self._enabled, *self._canary]
        return [*self._enabled, *self._stable, *self._tag]

    def _with_exclusions(self, rule: _Filter, call: Call, known: Sequence[Node]) -> list[_Filter]:
        """Return the filters for a route or tag. It only reaches a canary at 0% if it selects nothing else."""
        for stable in self._rolled_back:
            if (selected := rule.apply(known, call)) and not stable.apply(selected, call):
                return [*self._enabled, self._previews(rule, stable)]
        return [*self._exclusions, rule]

    def _previews(self, rule: _Filter, stable: _Filter) -> _Filter:
        def apply(nodes: Sequence[Node], call: Call) -> Sequence[Node]:
            left = rule.apply(nodes, call)
            return (
                (left and stable.apply(left, call))
                or left
                or ([] if rule.is_forced else stable.apply(nodes, call))
            )

        return rule._replace(apply=apply)

    def _selecting(self, name: str, selector: Selector) -> _Filter:
        return self._filter(name, lambda node: selects(selector, node), selector.force)

    def _filter(self, name: str, keeps: Callable[[Node], bool], force: bool = False) -> _Filter:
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
        return _Filter(
            f"{self._service} {name}", lambda nodes, _: kept.of(nodes), force or bool(self._rules.force)
        )

    def _ignore(self, rule: _Filter, call: Call) -> None:
        if rule.is_forced:
            raise blame(
                unavailable(f"no permitted instance is reachable for {call.method.path}", {"waited_s": 0.0}),
                rule.name,
            )
        note(call, f"{rule.name}: ignored, because it would leave no instance")
        if rule.name not in self._reported:
            self._reported.add(rule.name)
            logger.warning("ignoring the rule %r while it would leave no instance", rule.name)


def _conditions(route: Route) -> int:
    return len(route.metadata) + bool(route.methods)
