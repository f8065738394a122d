"""Warns about the unexpected effects of rules. It routes sample calls with the same code as a client."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

from rpcfw._cli.call.inventory import SERVING, UNKNOWN, Entry
from rpcfw._core.metadata import grouped
from rpcfw.config.rules.matching import RuleKey, selects
from rpcfw.config.rules.model import Canary, Rules, TargetRules
from rpcfw.config.rules.routing import Routing


def roles(rules: Rules, entries: Sequence[Entry]) -> list[dict[str, Any]]:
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


def new_dangers(service: str, before: Rules, after: Rules, entries: Sequence[Entry]) -> list[str]:
    """Return warnings if a change would give a canary more than its share, or leave calls without an instance."""
    old = before.services.get(service, TargetRules())
    new = after.services.get(service, TargetRules())
    own = [entry for entry in entries if entry.registration.service == service]
    calls = list(_samples(service, old, [entry.registration for entry in own]))
    today = _dangers(service, old, old.canary, own, calls)
    afterwards = _dangers(service, new, old.canary, own, calls)
    return sorted(
        {danger for known, danger in zip(today, afterwards, strict=True) if danger not in ("", known)}
    )


def _dangers(
    service: str,
    table: TargetRules,
    canary: Canary | None,
    entries: Sequence[Entry],
    calls: Sequence[Any],
) -> Iterator[str]:
    """Yield what is wrong with the destination of each call, or "" if nothing is."""
    known: list[Any] = [each.registration for each in entries]
    live: list[Any] = [each.registration for each in entries if each.health in (SERVING, UNKNOWN)]
    routing = Routing(service, table, None)
    drained = _drained(table)
    for call in calls:
        plan = routing._plan(live, known, call, lambda *_: True)
        if not live or any(rule.is_forced for rule in plan.ignored):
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
    name: str, table: TargetRules, entries: Sequence[Entry], previews: bool
) -> Iterator[tuple[RuleKey, str]]:
    """Yield the rules that leave no instance or are bypassed. `previews` includes bypasses that need metadata."""
    known: list[Any] = [each.registration for each in entries]
    live: list[Any] = [each.registration for each in entries if each.health in (SERVING, UNKNOWN)]
    routing, addresses = Routing(name, table, None), [each.endpoint.address for each in live]
    keys: dict[str, Sequence[str | None]] = {
        "disabled": [each for each in addresses if table.disabled.get(each)],
        "weight": [each for each in addresses if table.weight.get(each) == 0],
    }
    excluding = routing._exclusions + routing._stable  # no sample is outside the share of a canary at 100%
    for call in _samples(name, table, [*filter(routing.excludes, live)]) if live else ():
        plan = routing._plan(live, known, call, lambda *_: True)
        if failed := [each for each in plan.ignored if each.is_forced or each in excluding]:
            effect = "fail" if any(each.is_forced for each in failed) else "fall back to excluded ones"
            for rule in failed + [each for each, *_ in plan.applied if each in routing._exclusions]:
                kind, _, route = rule.name.removeprefix(f"{name} ").partition(" ")
                for key in keys.get(kind, [route if kind == "route" else None]):
                    yield (name, kind, key), f"the rules leave no serving instance, so calls {effect}"
        elif (previews or not call.metadata) and any(map(routing.excludes, plan.nodes)):
            yield (name, "canary", None), f"{plan.applied[-1][0].name} still sends calls to the canary"


def _samples(service: str, table: TargetRules, excluded: Sequence[Any]) -> Iterator[Any]:
    """Yield calls for both sides of the canary, for each route, and for the tags of excluded instances."""
    calls = [(name, each.metadata) for each in table.route.values() for name in each.methods or ["_"]]
    if key := table.by_tag:
        calls += [("_", {key: tag}) for tag in {each.endpoint.labels.get(key, "") for each in excluded}]
    for name, metadata in [*calls, ("_", {})]:
        method = SimpleNamespace(service=service, name=name.replace("/", ".").rpartition(".")[2])
        yield from (SimpleNamespace(method=method, metadata=metadata, draw=draw) for draw in (0, 100 - 1e-9))


def released(service: str, before: Rules, after: Rules, entries: Sequence[Entry]) -> str:
    """Return a warning if a change lifts the limit on the instances of a canary."""
    old, new = (each.services.get(service, TargetRules()) for each in (before, after))
    freed = [
        each.endpoint.address
        for each in (entry.registration for entry in entries if entry.registration.service == service)
        if old.canary and old.canary.percent < 100 and selects(old.canary, each)
        if not (new.canary and selects(new.canary, each)) and not old.disabled.get(each.endpoint.address)
    ]
    names = ", ".join(freed[:5]) + ", ..." * (len(freed) > 5)
    return names and f"the previous canary gets a full share of the stable calls unless you drain {names}"
