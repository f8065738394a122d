"""Warns about the unexpected effects of rules. It routes sample calls with the same code as a client.

There are three kinds of warning. `new_dangers` asks for confirmation before an edit. `uncapped_canary_warning`
accompanies an edit of a canary. `routing_warnings` describes a set of rules, regardless of any edit.

An instance is *drained* if it is disabled or has weight 0. A canary is *rolled back* if its percentage is 0. Routing
turns the rules into filters. A filter that would leave no instance is *ignored*, and if it is *forced*, the call fails.

The page's Drain and Undo buttons ask for confirmation if calls outside a canary's share would reach it, if calls
would fall back to drained instances, or if no instance would be left. Remove always asks, and gives the same
warnings. Save rule and Roll back ask only if a filter would leave no instance, because a rule may be meant to send
more calls to a canary.
"""

import itertools
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

from rpcfw._cli.call.inventory import SERVING, UNKNOWN, InventoryEntry
from rpcfw._core.metadata import grouped
from rpcfw.config.rules.matching import RuleKey, selects
from rpcfw.config.rules.model import Canary, Rules, TargetRules
from rpcfw.config.rules.routing import Routing, RoutingPlan

ANY_METHOD = "_"
"""The method name of a sample call that is not meant to match a route by its method."""


class CallSample(NamedTuple):
    """The parts of a call that routing rules can match."""

    method: str = ANY_METHOD
    metadata: tuple[tuple[str, str], ...] = ()


class DryRun:
    """Routes sample calls with the registrations of a service in place of a client's nodes."""

    def __init__(self, service: str, table: TargetRules, entries: Sequence[InventoryEntry]) -> None:
        self._service = service
        self.table = table
        self._known: list[Any] = [each.registration for each in entries]
        self.live: list[Any] = [each.registration for each in entries if each.health in (SERVING, UNKNOWN)]
        self.routing = Routing(service, table, balancer=None)

    def plan(self, sample: CallSample, draw: float) -> RoutingPlan:
        """Return the live instances that may receive a call, and the filters that were applied or ignored."""
        method = SimpleNamespace(service=self._service, name=sample.method)
        call: Any = SimpleNamespace(method=method, metadata=dict(sample.metadata), draw=draw)
        return self.routing.plan(self.live, self._known, call, is_usable=lambda *_: True)

    def failing_share(self, call: CallSample) -> float:
        """Return the share of such calls, from 0 to 1, for which a forced rule leaves no instance."""
        percent = 0.0
        for start, end in canary_ranges([self.table]):
            if any(rule.is_forced for rule in self.plan(call, start).ignored):
                percent += end - start
        return percent / 100

    def rules_behind(self, filter_name: str) -> list[RuleKey]:
        """Return the rules that make up a filter, whose name is like "shop.Orders route beta"."""
        kind, _, route = filter_name.removeprefix(f"{self._service} ").partition(" ")
        addresses = [each.endpoint.address for each in self.live]
        keys: list[str | None] = [None]
        if kind == "disabled":
            keys = [each for each in addresses if self.table.disabled.get(each)]
        elif kind == "weight":
            keys = [each for each in addresses if self.table.weight.get(each) == 0]
        elif kind == "route":
            keys = [route]
        return [(self._service, kind, key) for key in keys]


def roles(rules: Rules, entries: Sequence[InventoryEntry]) -> list[dict[str, Any]]:
    """Return the drained instances, the canary and the calls that fail, for each service that has rules."""
    by_service = grouped((entry.registration.service, entry) for entry in entries)
    found: list[dict[str, Any]] = []
    for name, table in rules.services.items():
        own = by_service.get(name, ())
        instances = [entry.registration for entry in own]
        canary = table.canary
        dry_run = DryRun(name, table, own)
        calls = samples([table], [*filter(dry_run.routing.excludes, dry_run.live)])
        found.append(
            {
                "service": name,
                "drained": sorted(_drained(table)),
                "canary": [each.endpoint.address for each in instances if canary and selects(canary, each)],
                "fails_calls": bool(dry_run.live) and any(map(dry_run.failing_share, calls)),
                "failing_share": dry_run.failing_share(CallSample()),
            }
        )
    return found


def _drained(table: TargetRules) -> set[str]:
    disabled = {address for address, is_disabled in table.disabled.items() if is_disabled}
    return disabled | {address for address, weight in table.weight.items() if not weight}


def new_dangers(
    service: str, before: Rules, after: Rules, entries: Sequence[InventoryEntry], is_from_form: bool
) -> list[str]:
    """Return warnings if a change would give a canary more than its share, or leave calls without an instance."""
    old = before.services.get(service, TargetRules())
    new = after.services.get(service, TargetRules())
    own = [entry for entry in entries if entry.registration.service == service]
    old_run = DryRun(service, old, own)
    new_run = DryRun(service, new, own)
    # The change could exclude any instance, so sample the tags of all instances.
    calls = samples([old, new], [entry.registration for entry in own])
    # For a button, raising the old canary's share or removing its rule counts as a danger.
    limit = None if is_from_form else old.canary
    found: set[str] = set()
    for call, (draw, _) in itertools.product(calls, canary_ranges([old, new])):
        danger = _danger(new_run, call, draw, limit)
        if danger and danger != _danger(old_run, call, draw, limit):
            found.add(danger)
    return sorted(found)


def _danger(dry_run: DryRun, call: CallSample, draw: float, limit: Canary | None) -> str:
    """Return what is wrong with the destination of a call, or "". The canary `limit` must keep to its share."""
    plan = dry_run.plan(call, draw)
    if not dry_run.live or any(rule.is_forced for rule in plan.ignored):
        return "No permitted instance would be left, so calls would fail."
    if any(rule in dry_run.routing.enabled for rule in plan.ignored):
        return "No instance would be left, so calls would fall back to drained instances."
    if limit and draw >= limit.percent and any(selects(limit, node) for node in plan.nodes):
        return _beyond_share(limit)
    if dry_run.table.canary and any(rule in dry_run.routing.stable for rule in plan.ignored):
        return _beyond_share(dry_run.table.canary)
    return ""


def _beyond_share(canary: Canary) -> str:
    if canary.percent:
        return f"The canary could get more than its {canary.percent:g}% of the calls."
    return "Calls would go to the canary that was rolled back."


def routing_warnings(
    name: str, table: TargetRules, entries: Sequence[InventoryEntry], include_tagged_calls: bool
) -> Iterator[tuple[RuleKey, str]]:
    """Yield a warning for each rule that leaves no instance, and for a rolled-back canary that still gets calls.

    Calls that only reach that canary because of their metadata are reported only with `include_tagged_calls`.
    """
    dry_run = DryRun(name, table, entries)
    if not dry_run.live:
        return
    routing = dry_run.routing
    # If one of these filters leaves no instance, calls fail or reach the instances that it should exclude.
    excluding = routing.exclusions + routing.stable
    # `routing.excludes` tests whether one instance is drained or belongs to a rolled-back canary.
    calls = samples([table], [*filter(routing.excludes, dry_run.live)])
    for call, (draw, _) in itertools.product(calls, canary_ranges([table])):
        plan = dry_run.plan(call, draw)
        applied = [each for each, _, _ in plan.applied]
        if failed := [each for each in plan.ignored if each.is_forced or each in excluding]:
            effect = "fail" if any(each.is_forced for each in failed) else "fall back to excluded ones"
            for cause in failed + [each for each in applied if each in routing.exclusions]:
                for rule in dry_run.rules_behind(cause.name):
                    yield rule, f"the rules leave no serving instance, so calls {effect}"
        elif (include_tagged_calls or not call.metadata) and any(map(routing.excludes, plan.nodes)):
            yield (name, "canary", None), f"{applied[-1].name} still sends calls to the canary"


def samples(tables: Sequence[TargetRules], instances: Sequence[Any]) -> list[CallSample]:
    """Return a call for each route and for each tag of `instances`, followed by an ordinary call."""
    calls: set[CallSample] = set()
    for table in tables:
        for route in table.route.values():
            metadata = tuple(sorted(route.metadata.items()))
            for name in route.methods or [ANY_METHOD]:
                calls.add(CallSample(name.replace("/", ".").rpartition(".")[2], metadata))
        if key := table.by_tag:
            tags = filter(None, (each.endpoint.labels.get(key) for each in instances))
            calls.update(CallSample(metadata=((key, tag),)) for tag in tags)
    ordinary = CallSample()
    return [*sorted(calls - {ordinary}), ordinary]


def canary_ranges(tables: Sequence[TargetRules]) -> list[tuple[float, float]]:
    """Split the range of a call's random number, its draw, into the parts that each canary treats alike.

    A call goes to a canary if its draw is below the percentage.
    """
    percentages = {table.canary.percent for table in tables if table.canary}
    return list(itertools.pairwise(sorted({0.0, *percentages, 100.0})))


def uncapped_canary_warning(
    service: str, before: Rules, after: Rules, entries: Sequence[InventoryEntry]
) -> str:
    """Return a warning if a change lifts the limit on the instances of a canary."""
    old, new = (each.services.get(service, TargetRules()) for each in (before, after))
    if not old.canary or old.canary.percent >= 100:
        return ""
    instances = [entry.registration for entry in entries if entry.registration.service == service]
    left_canary = [
        each.endpoint.address
        for each in instances
        if selects(old.canary, each) and not (new.canary and selects(new.canary, each))
    ]
    drained = _drained(new)
    uncapped = [address for address in left_canary if address not in drained]
    if not uncapped:
        return ""
    if len(uncapped) > 5:
        uncapped[5:] = ["..."]
    return f"the previous canary gets a full share of the stable calls unless you drain {', '.join(uncapped)}"
