"""Warns about the unexpected effects of rules. It routes sample calls with the same code as a client.

There are three kinds of warning. `new_dangers` asks for confirmation before an edit. `uncapped_canary_warning`
accompanies an edit of a canary. `routing_warnings` describes a set of rules, regardless of any edit.

An instance is *drained* if it is disabled or has weight 0. A canary is *rolled back* if its percentage is 0. Routing
turns the rules into filters. A filter that would leave no instance is *ignored*, and if it is *forced*, the call fails.

The page's Drain and Undo buttons ask for confirmation if calls outside a canary's share would reach it, if calls
would fall back to drained instances, or if no instance would be left. Remove always asks, and gives the same
warnings. Roll back never asks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

from rpcfw._cli.call.inventory import SERVING, UNKNOWN, InventoryEntry
from rpcfw._core.metadata import grouped
from rpcfw.config.rules.matching import RuleKey, selects
from rpcfw.config.rules.model import Canary, Rules, TargetRules
from rpcfw.config.rules.routing import Routing, _Plan

_ANY_METHOD = "_"
"""The method name of a sample call that is not meant to match a route by its method."""
_DRAWS = (0, 100 - 1e-9)
"""The lowest and highest random number of a call. A call goes to a canary if its number is below the percentage."""


class _DryRun:
    """Routes sample calls with the registrations of a service in place of a client's nodes."""

    def __init__(self, service: str, table: TargetRules, entries: Sequence[InventoryEntry]) -> None:
        self._service = service
        self._table = table
        self._known: list[Any] = [each.registration for each in entries]
        self.live: list[Any] = [each.registration for each in entries if each.health in (SERVING, UNKNOWN)]
        self.routing = Routing(service, table, balancer=None)

    def plan(self, call: Any) -> _Plan:
        """Return the live instances that may receive a call, and the filters that were applied or ignored."""
        return self.routing._plan(self.live, self._known, call, is_usable=lambda *_: True)

    def rules_behind(self, filter_name: str) -> list[RuleKey]:
        """Return the rules that make up a filter, whose name is like "shop.Orders route beta"."""
        kind, _, route = filter_name.removeprefix(f"{self._service} ").partition(" ")
        addresses = [each.endpoint.address for each in self.live]
        keys: list[str | None] = [None]
        if kind == "disabled":
            keys = [each for each in addresses if self._table.disabled.get(each)]
        elif kind == "weight":
            keys = [each for each in addresses if self._table.weight.get(each) == 0]
        elif kind == "route":
            keys = [route]
        return [(self._service, kind, key) for key in keys]


def roles(rules: Rules, entries: Sequence[InventoryEntry]) -> list[dict[str, Any]]:
    """Return the addresses of the drained instances and of the canary, for each service that has rules."""
    by_service = grouped((entry.registration.service, entry.registration) for entry in entries)
    found: list[dict[str, Any]] = []
    for name, table in rules.services.items():
        canary = table.canary
        selected = [
            each.endpoint.address for each in by_service.get(name, ()) if canary and selects(canary, each)
        ]
        found.append({"service": name, "drained": sorted(_drained(table)), "canary": selected})
    return found


def _drained(table: TargetRules) -> set[str]:
    disabled = {address for address, is_disabled in table.disabled.items() if is_disabled}
    return disabled | {address for address, weight in table.weight.items() if not weight}


def new_dangers(service: str, before: Rules, after: Rules, entries: Sequence[InventoryEntry]) -> list[str]:
    """Return warnings if a change would give a canary more than its share, or leave calls without an instance."""
    old = before.services.get(service, TargetRules())
    new = after.services.get(service, TargetRules())
    own = [entry for entry in entries if entry.registration.service == service]
    # The change could exclude any instance, so sample the tags of all instances.
    calls = list(_samples(service, old, [entry.registration for entry in own]))
    dangers_before = _dangers(service, old, old.canary, own, calls)
    # Compare with the old canary here too, so that raising its share or removing its rule counts as a danger.
    dangers_after = _dangers(service, new, old.canary, own, calls)
    by_call = zip(dangers_before, dangers_after, strict=True)
    return sorted({danger for previous, danger in by_call if danger and danger != previous})


def _dangers(
    service: str,
    table: TargetRules,
    canary: Canary | None,
    entries: Sequence[InventoryEntry],
    calls: Sequence[Any],
) -> Iterator[str]:
    """Yield what is wrong with the destination of each call, or "" if nothing is."""
    dry_run = _DryRun(service, table, entries)
    drained = _drained(table)
    for call in calls:
        plan = dry_run.plan(call)
        if not dry_run.live or any(rule.is_forced for rule in plan.ignored):
            yield "No permitted instance would be left, so calls would fail."
        elif any(node.endpoint.address in drained for node in plan.nodes):
            yield "No instance would be left, so calls would fall back to drained instances."
        elif canary and call.draw >= canary.percent and any(selects(canary, node) for node in plan.nodes):
            yield _beyond_share(canary)
        else:
            yield ""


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
    dry_run = _DryRun(name, table, entries)
    if not dry_run.live:
        return
    routing = dry_run.routing
    # `_exclusions` keeps calls away from drained instances and a rolled-back canary, and `_stable` limits a canary to
    # its share. If one of these filters leaves no instance, calls fail or reach the instances that it should exclude.
    excluding = routing._exclusions + routing._stable
    # `routing.excludes` tests whether one instance is drained or belongs to a rolled-back canary.
    for call in _samples(name, table, [*filter(routing.excludes, dry_run.live)]):
        plan = dry_run.plan(call)
        applied = [each for each, _, _ in plan.applied]
        if failed := [each for each in plan.ignored if each.is_forced or each in excluding]:
            effect = "fail" if any(each.is_forced for each in failed) else "fall back to excluded ones"
            for cause in failed + [each for each in applied if each in routing._exclusions]:
                for rule in dry_run.rules_behind(cause.name):
                    yield rule, f"the rules leave no serving instance, so calls {effect}"
        elif (include_tagged_calls or not call.metadata) and any(map(routing.excludes, plan.nodes)):
            yield (name, "canary", None), f"{applied[-1].name} still sends calls to the canary"


def _samples(service: str, table: TargetRules, excluded: Sequence[Any]) -> Iterator[Any]:
    """Yield calls for both sides of the canary, for each route, and for the tags of excluded instances."""
    calls = [(name, each.metadata) for each in table.route.values() for name in each.methods or [_ANY_METHOD]]
    if key := table.by_tag:
        calls += [
            (_ANY_METHOD, {key: tag}) for tag in {each.endpoint.labels.get(key, "") for each in excluded}
        ]
    for name, metadata in [*calls, (_ANY_METHOD, {})]:
        method = SimpleNamespace(service=service, name=name.replace("/", ".").rpartition(".")[2])
        yield from (SimpleNamespace(method=method, metadata=metadata, draw=draw) for draw in _DRAWS)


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
    uncapped = [address for address in left_canary if not old.disabled.get(address)]
    if not uncapped:
        return ""
    if len(uncapped) > 5:
        uncapped[5:] = ["..."]
    return f"the previous canary gets a full share of the stable calls unless you drain {', '.join(uncapped)}"
