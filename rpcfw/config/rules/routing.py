"""Selects the node for a call according to the routing rules of its service.

As with Dubbo's condition routers, the rules are filters, and a filter that leaves no node is skipped unless it is
forced, which `disabled` always is. They filter all reachable nodes, so ejection and circuit breakers only choose among
the permitted ones. As in Istio, a canary's percentage does not depend on the number of its nodes.

A canary at 0% is "rolled back": its nodes are excluded, and the other, "stable" nodes take all calls. The exception is
a "preview", a route or tag that has only ever selected canary nodes, and is therefore meant to reach them.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from rpcfw import balancer as balancers
from rpcfw._client.cluster.choice import unavailable
from rpcfw._core.call import Call, Candidates, RuledCall
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.failures.details import do_not_retry
from rpcfw._core.metadata import grouped
from rpcfw._core.text.logs import get_logger
from rpcfw.balancer import Balancer, Node, PowerOfTwo, RoundRobin, WeightedRandom
from rpcfw.balancer.derived import Derived, weighted
from rpcfw.config.rules.matching import is_named, selects
from rpcfw.config.rules.model import Route, Selector, TargetRules
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw.rules")

Pick = Callable[[Sequence[Node], Balancer], Node]


class _Filter(NamedTuple):
    name: str
    apply: Callable[[Sequence[Node], Call], Sequence[Node]]
    is_forced: bool = False


@dataclasses.dataclass(slots=True)
class RoutingPlan:
    """The result of applying the routing rules to one call.

    `nodes` has the permitted nodes. `applied` has each filter that took effect, with the number of nodes before and
    after it. `ignored` has the filters that were skipped because they left no usable node.
    """

    nodes: Sequence[Node]
    applied: list[tuple[_Filter, int, int]] = dataclasses.field(default_factory=list)
    ignored: list[_Filter] = dataclasses.field(default_factory=list)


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
        earlier: The version that this one replaces, if any.

    Attributes:
        enabled: The filters that remove disabled nodes, and nodes that a rule gives the weight 0.
        stable: The filter that keeps a canary to its share, if there is a canary.
        exclusions: `enabled`, and also `stable` if the canary is rolled back.
    """

    def __init__(
        self, service: str, rules: TargetRules, balancer: Balancer | None, earlier: Routing | None = None
    ) -> None:
        self._service = service
        self._rules = rules
        self._balancer = balancer
        self._weights = {address: weight for address, weight in rules.weight.items() if weight}
        self._weight_rule: _WeightRule | None = None
        self._reported: set[str] = set()
        self.enabled = self._enabled_filters()
        # The order must not depend on the document, because stores and merges may reorder keys.
        routes = sorted(rules.route.items(), key=lambda item: (-_condition_count(item[1]), item[0]))
        self._routes = [(route, self._selecting(f"route {name}", route)) for name, route in routes]

        # Each of the next four lists has one filter, or none if its rule is not set.
        self._tag: list[_Filter] = []
        self._untagged: list[_Filter] = []
        if (tag := rules.by_tag) is not None:
            self._untagged.append(self._filter("by_tag", lambda node: not node.endpoint.labels.get(tag)))
            self._tag.append(self._tag_filter(tag))
        self._canary: list[_Filter] = []
        self.stable: list[_Filter] = []
        if (canary := rules.canary) is not None:
            name = f"canary {canary.percent:g}%"
            self._canary.append(self._selecting(name, canary))
            self.stable.append(
                self._filter(f"{name} (stable)", lambda node: not selects(canary, node), canary.force)
            )
        self._rolled_back = self.stable if canary and not canary.percent else []
        self.exclusions = self.enabled + self._rolled_back
        # The routes and tags that have ever selected a stable node.
        # An entry is (filter name, "") for a route, and (filter name, the call's tag) for `by_tag`.
        self._non_previews: set[tuple[str, str]] = self._inherited_non_previews(earlier)

        selectors = [each for each in (canary, *rules.route.values()) if each]
        versioned = [each for each in selectors if each.version]
        # `_client/cluster/pool.py` and `_send_to_sole` in `calls.py` read these flags, mainly to decide whether a call
        # must wait for a connection.
        self.forces_canary = any(rule.is_forced for rule in self._canary)
        self.is_forced = bool(rules.force) or any(each.force for each in selectors)
        self.uses_versions = bool(versioned)
        self.forces_versions = any(each.force or rules.force for each in versioned)

    def _enabled_filters(self) -> list[_Filter]:
        """Return the filters that remove disabled nodes, and nodes that a rule gives the weight 0."""
        filters: list[_Filter] = []
        if disabled := {address for address, is_disabled in self._rules.disabled.items() if is_disabled}:
            filters.append(
                self._filter("disabled", lambda node: node.endpoint.address not in disabled, force=True)
            )
        if drained := self._rules.weight.keys() - self._weights.keys():
            filters.append(self._filter("weight 0", lambda node: node.endpoint.address not in drained))
        return filters

    def _tag_filter(self, tag: str) -> _Filter:
        """Return a filter for the nodes whose label `tag` equals the call's metadata entry of that name."""
        groups = Derived(
            lambda nodes: grouped((node.endpoint.labels.get(tag), node) for node in _serving(nodes))
        )
        return _Filter(
            f"{self._service} by_tag",
            lambda nodes, call: groups.of(nodes).get(_text(call.metadata[tag]), ()),
            is_forced=bool(self._rules.force),
        )

    def _inherited_non_previews(self, earlier: Routing | None) -> set[tuple[str, str]]:
        """Return the earlier `_non_previews` whose route or tag, and whose canary selector, have not changed."""
        if earlier is None:
            return set()
        old, new = earlier._rules, self._rules
        if not (old.canary and new.canary and _selector(old.canary) == _selector(new.canary)):
            return set()
        unchanged = {
            f"{self._service} route {name}"
            for name, route in new.route.items()
            if old.route.get(name) == route
        }
        if old.by_tag == new.by_tag:
            unchanged.update(rule.name for rule in self._tag)
        return {(name, tag) for name, tag in earlier._non_previews if name in unchanged}

    @property
    def is_empty(self) -> bool:
        """Whether no rule affects the choice of a node."""
        return not (
            self.enabled or self._routes or self._tag or self._canary or self._weights or self._balancer
        )

    def permitted(
        self, nodes: Sequence[Node], known: Sequence[Node], call: RuledCall
    ) -> tuple[Sequence[Node], int, bool]:
        """Return the permitted nodes, a penalty for the skipped rules, and whether a skipped rule is forced.

        A rule is skipped if it would leave no node.

        `_client/cluster/pool.py` compares penalties to decide whether connecting to more nodes would satisfy more
        rules. `known` has all servers of the service, including those without a connection.
        """
        plan = self.plan(nodes, known, call, lambda *_: True)
        # If no known node has the call's tag, other nodes would do no better, so it adds no penalty.
        counted = [rule for rule in plan.ignored if rule not in self._tag or rule.apply(known, call)]
        # Ignoring an exclusion costs as much as ignoring all other filters together. Those are the routes and four
        # more: `_tag`, `_untagged`, `_canary` and `stable`.
        penalty = sum(len(self._routes) + 4 if rule in self.exclusions else 1 for rule in counted)
        return plan.nodes, penalty, any(rule.is_forced for rule in plan.ignored)

    def can_move(self, nodes: Sequence[Any], known: Sequence[Node], call: RuledCall) -> bool:
        """Return whether the call may go to one of `nodes` that has not stalled.

        `_client/cluster/handover.py` checks this before it moves a pending call off an unresponsive node.
        """
        # Skip a canary that is not forced, because its calls may also move to the stable nodes.
        return any(
            not cast("Any", node).peer.stalled
            for node in self.plan(nodes, known, call, lambda rule, *_: not self._allows_failover(rule)).nodes
        )

    def excludes(self, node: Node, *, always: bool = False) -> bool:
        """Return whether a node is disabled, has weight 0 from a rule, or belongs to a rolled-back canary.

        `always=True` asks whether the node is excluded for every call. If there are routes or tags, a rolled-back
        canary may still get previews, so it does not count. The pool uses this to end the ejection of unused nodes.
        """
        rules, address = self._rules, node.endpoint.address
        if self.disables(address) or rules.weight.get(address) == 0:
            return True
        is_rolled_back = rules.canary and not rules.canary.percent and selects(rules.canary, node)
        may_get_previews = self._routes or self._tag
        return bool(is_rolled_back) and not (always and may_get_previews)

    def disables(self, address: str) -> bool:
        """Return whether the instance at an address is disabled."""
        return self._rules.disabled.get(address, False)

    def check_sole(self, nodes: Sequence[Any], call: RuledCall) -> None:
        """Raise RpcError if a forced rule excludes the only server of a client."""
        for rule in self.plan(nodes, nodes, call, lambda *_: True).ignored:
            if rule.is_forced:
                raise _unmet_rule_error(rule, call)
            self._note_ignored(rule, call)

    def choose(self, candidates: Candidates, call: RuledCall, balancer: Balancer, pick: Pick) -> Node:
        """Return the node for a call. If `pick` rejects all permitted nodes, retry without the last optional rule."""
        if self._balancer is not None:
            balancer = self._balancer
            note(call, f"{self._service} balancer: {self._rules.balancer}")
        if self._weights:
            balancer = self._weight_rule = self._weight_rule or _WeightRule(self._weights, balancer)
            note(call, f"{self._service} weight: set for {len(self._weights)} nodes")
        dropped: list[_Filter] = []

        def is_usable(rule: _Filter, left: Sequence[Node], nodes: Sequence[Node]) -> bool:
            """Return whether to apply a rule that reduces `nodes` to `left`.

            Forced rules and exclusions apply even if they remove every node that has the called method. Other rules are
            skipped in that case.
            """
            if rule in dropped or (self._allows_failover(rule) and candidates.is_failing(left, nodes, call)):
                return False
            return (
                rule.is_forced
                or rule in self.exclusions
                or candidates.has_method(left)
                or not candidates.has_method(nodes)
            )

        while True:
            plan = self.plan(candidates.reachable, candidates.known, call, is_usable)
            for rule in plan.ignored:
                if rule.is_forced:
                    raise _unmet_rule_error(rule, call)
            for rule, before, after in plan.applied:
                note(call, f"{rule.name}: selected {after} of {before} nodes")
            narrowed = [rule for rule, before, after in plan.applied if after < before]
            try:
                node = pick(plan.nodes, balancer)
                break
            except RpcError as error:  # the client's routers or circuit breakers exclude all of the nodes
                if not narrowed:
                    raise
                rule = narrowed[-1]
                # Open circuit breakers must not send calls to excluded nodes. Only a canary fails over to the others.
                breakers_are_open = "retry_after_s" in error.details
                if rule.is_forced or (breakers_are_open and not self._allows_failover(rule)):
                    raise blame(error, rule.name) from None
                dropped.append(rule)
        for rule in plan.ignored:
            self._note_ignored(rule, call)
        # If the rules excluded every node that has the method, fail here, so that the error names a rule. A native node
        # lists its methods in the handshake, so the call would fail anyway. A gRPC node is only known to have rejected
        # an earlier call (`Node.lacks_method`), so the call is still sent, and the server decides.
        may_succeed = candidates.has_method(plan.nodes) or node.endpoint.is_grpc
        if not may_succeed and candidates.has_method(candidates.reachable):
            raise blame(
                RpcError(Code.UNIMPLEMENTED, f"no permitted instance has {call.method.path}", executed=False),
                narrowed[0].name,
            )
        return node

    def _allows_failover(self, rule: _Filter) -> bool:
        """Return whether a rule is skipped while its nodes fail. That only applies to a canary that is not forced."""
        return rule in self._canary and not rule.is_forced

    def plan(
        self, nodes: Sequence[Node], known: Sequence[Node], call: RuledCall, is_usable: Callable[..., bool]
    ) -> RoutingPlan:
        """Apply the exclusions, and then the first route, tag or share of the canary that leaves a usable node."""
        plan = RoutingPlan(nodes)

        def apply(rule: _Filter) -> bool:
            left = rule.apply(plan.nodes, call) if plan.nodes else ()
            if left and is_usable(rule, left, plan.nodes):
                plan.applied.append((rule, len(plan.nodes), len(left)))
                plan.nodes = left
                return True
            plan.ignored.append(rule)
            return False

        for rule in self.enabled:
            apply(rule)
        canary = self._rules.canary
        has_tried_stable = False
        for rule, route, tag in self._matching(call):
            # Check this above 0% too, because it fills `_non_previews`, which a later rollback needs.
            is_preview = canary is not None and self._is_preview(rule, route, tag, known, call)
            # An ordinary route, such as one for a zone, must not reach the nodes of a rolled-back canary.
            if self._rolled_back and not is_preview and not has_tried_stable:
                apply(self.stable[0])
                has_tried_stable = True
            if apply(rule):
                return plan

        # `draw` is the call's random number from 0 to 100.
        if canary and call.draw < canary.percent and apply(self._canary[0]):
            return plan
        if canary and not has_tried_stable:
            apply(self.stable[0])
        for rule in self._untagged:
            apply(rule)
        return plan

    def _matching(self, call: Call) -> Iterator[tuple[_Filter, Route | None, str]]:
        """Yield the filter of each route that matches a call, and then that of its tag."""
        metadata = call.metadata if self._routes or self._tag else {}
        for route, rule in self._routes:
            is_method = not route.methods or is_named(call.method.service, call.method.name, route.methods)
            if is_method and all(
                metadata.get(key) in (text, text.encode()) for key, text in route.metadata.items()
            ):
                yield rule, route, ""
        if tag := metadata.get(self._rules.by_tag or ""):
            yield self._tag[0], None, _text(tag)

    def _is_preview(
        self, rule: _Filter, route: Route | None, tag: str, known: Sequence[Node], call: Call
    ) -> bool:
        """Return whether a route or tag is meant to reach the canary, although its share is 0%."""
        canary = self._rules.canary
        assert canary is not None
        if (rule.name, tag) in self._non_previews:
            return False
        # Look for a node that is certainly stable. If the canary selects by version, the node's version must be known.
        if any(
            not selects(canary, node) and (node.version or not canary.version)
            for node in rule.apply(known, call)
        ):
            self._non_previews.add((rule.name, tag))  # a restart of that node must not make it a preview
            return False
        if canary.version and not all(node.version for node in rule.apply(known, call)):
            return False  # a node that has not connected yet may be stable
        # The rule selects no stable node now. But a route such as zone=eu also looks like that if its stable nodes have
        # been down since this client started. To override a forced rollback, a route must therefore name its nodes
        # explicitly: by address, or by one of the canary's labels or its version.
        if route is None or route.addresses or not self.stable[0].is_forced:
            return True
        return bool(
            route.labels.items() & canary.labels.items()
            or (route.version and route.version == canary.version)
        )

    def _selecting(self, name: str, selector: Selector) -> _Filter:
        return self._filter(name, lambda node: selects(selector, node), selector.force)

    def _filter(self, name: str, keeps: Callable[[Node], bool], force: bool = False) -> _Filter:
        def select(nodes: Sequence[Node]) -> Sequence[Node]:
            # Nodes that registered with weight 0 must not receive calls only because a rule leaves no others.
            serving = {*map(id, _serving(nodes))}
            return [
                node
                for node in nodes
                if keeps(node) and (id(node) in serving or node.endpoint.address in self._weights)
            ]

        kept = Derived(select)
        return _Filter(
            f"{self._service} {name}", lambda nodes, _: kept.of(nodes), force or bool(self._rules.force)
        )

    def _note_ignored(self, rule: _Filter, call: Call) -> None:
        """Record that a rule was skipped because it leaves no node."""
        if rule in self._canary and call.route is not None and call.route.tried:
            note(call, f"{rule.name}: ignored, because the call already failed there")
            return
        note(call, f"{rule.name}: ignored, because it would leave no instance")
        if rule.name not in self._reported and rule not in self._tag:  # a caller can send any tag
            self._reported.add(rule.name)
            logger.warning("ignoring the rule %r while it would leave no instance", rule.name)


@dataclasses.dataclass(frozen=True)
class _View:
    """A node whose endpoint has the weight from a rule. The node itself is not modified."""

    node: Node
    endpoint: Endpoint = dataclasses.field(compare=False)

    @property
    def weight(self) -> float:
        registered = self.node.endpoint.weight
        # Keep the factor by which a node's weight is reduced while it warms up.
        warmth = self.node.weight / registered if registered else 1.0
        return self.endpoint.weight * warmth

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)


class _WeightRule:
    """A balancer that replaces the weights of some nodes, by address, and delegates to another balancer."""

    def __init__(self, weights: Mapping[str, int], balancer: Balancer) -> None:
        self._weights = weights
        # These two balancers do not divide calls in proportion to the weights.
        self._balancer = WeightedRandom() if type(balancer) in (PowerOfTwo, RoundRobin) else balancer
        self._unweighted = balancer
        self._views = Derived(self._with_weights)

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return the node that the balancer picks, given the new weights."""
        views = self._views.of(nodes)
        if not views:
            return self._unweighted.pick(nodes, call)
        picked = self._balancer.pick(views, call)
        return picked.node if isinstance(picked, _View) else picked

    def _with_weights(self, nodes: Sequence[Node]) -> Sequence[Any]:
        """Return the nodes with their new weights, or an empty list if no rule applies to them."""
        views: list[Any] = list(nodes)
        for index, node in enumerate(nodes):
            if weight := self._weights.get(node.endpoint.address):
                views[index] = _View(node, dataclasses.replace(node.endpoint, weight=weight))
        return views if any(isinstance(view, _View) for view in views) else []


def _unmet_rule_error(rule: _Filter, call: Call) -> RpcError:
    """Return the error for a forced rule that leaves no node."""
    error = unavailable(f"no permitted instance is reachable for {call.method.path}", do_not_retry())
    return blame(error, rule.name)


def _selector(rule: Selector) -> tuple[object, ...]:
    """Return the fields that determine which nodes a rule selects."""
    return rule.labels, rule.version, rule.addresses


def _condition_count(route: Route) -> int:
    return len(route.metadata) + bool(route.methods)


def _serving(nodes: Sequence[Any]) -> list[Node]:
    """Return the nodes that their registered weights allow to receive calls, within each priority."""
    # `nodes` can also hold registrations, such as those of servers that the client has not connected to.
    groups = grouped((getattr(node, "registration", node).priority, node) for node in nodes)
    return [node for group in groups.values() for node in weighted(group)]


def _text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value
