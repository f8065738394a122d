"""Compares each instance's share of the calls under two versions of a service's rules.

The client's routing code selects the permitted instances. They then share the calls by weight, as they do if they are
equally fast. The console cannot know a client's own balancer and routers.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw._cli.call.inventory import InventoryEntry
from rpcfw._cli.console.effects import ANY_METHOD, CallSample, DryRun, canary_ranges, samples
from rpcfw.config.rules.model import Rules, TargetRules

_MAX_ROWS = 20
_MAX_ROUTED_TABLES = 5

Shares = Mapping[str | None, float]
"""The share of each address, from 0 to 1. The key None has the calls that fail."""


@dataclasses.dataclass(frozen=True, slots=True)
class ShareRow:
    """The share of one instance, or of the calls that fail if `address` is None."""

    address: str | None
    before: float
    after: float


@dataclasses.dataclass(frozen=True, slots=True)
class ShareTable:
    """The shares of one kind of call, and the number of instances that are left out of `rows`."""

    calls: str
    rows: list[ShareRow]
    omitted: int


def compare_shares(
    service: str, old_rules: Rules, new_rules: Rules, entries: Sequence[InventoryEntry]
) -> list[ShareTable]:
    """Return a table for each route and tag whose shares change, followed by one for the ordinary calls."""
    own = [entry for entry in entries if entry.registration.service == service]
    if not own:
        return []
    old = old_rules.services.get(service, TargetRules())
    new = new_rules.services.get(service, TargetRules())
    instances = [entry.registration for entry in own]
    runs = DryRun(service, old, own), DryRun(service, new, own)
    *routed, ordinary = samples([new, old], instances)

    tables: list[ShareTable] = []
    for call in routed:
        before, after = (_shares(run, call) for run in runs)
        if before != after:
            tables.append(_table(_title(call), before, after, []))
        if len(tables) == _MAX_ROUTED_TABLES:
            break
    before, after = (_shares(run, ordinary) for run in runs)
    addresses = [each.endpoint.address for each in instances]
    title = "Calls without a route or tag" if routed else "All calls"
    return [*tables, _table(title, before, after, addresses)]


def _shares(run: DryRun, call: CallSample) -> Shares:
    shares: dict[str | None, float] = defaultdict(float)
    for start, end in canary_ranges([run.table]):
        portion = (end - start) / 100
        plan = run.plan(call, draw=start)
        if not plan.nodes or any(rule.is_forced for rule in plan.ignored):
            shares[None] += portion
            continue
        weights = _weights(run.table, plan.nodes)
        total = sum(weights.values())
        for address, weight in weights.items():
            shares[address] += portion * weight / total
    # Rounding makes equal shares compare equal.
    return {address: round(share, 9) for address, share in shares.items()}


def _weights(table: TargetRules, permitted: Sequence[Any]) -> dict[str, int]:
    """Return the positive weights by which a balancer divides calls among the permitted registrations."""
    priority = min(each.priority for each in permitted)
    endpoints = [each.endpoint for each in permitted if each.priority == priority]
    # If calls fall back to an instance whose rule is 0, its registered weight applies.
    weights = {each.address: table.weight.get(each.address) or each.weight for each in endpoints}
    positive = {address: weight for address, weight in weights.items() if weight}
    ignores_weights = table.balancer == "round_robin" and not any(map(table.weight.get, weights))
    if ignores_weights or not positive:
        return dict.fromkeys(positive or weights, 1)
    return positive


def _table(calls: str, before: Shares, after: Shares, always_listed: Sequence[str]) -> ShareTable:
    addresses = {*before, *after, *always_listed}
    rows = [ShareRow(each, before.get(each, 0.0), after.get(each, 0.0)) for each in addresses]
    # The calls that fail come first, and then the largest changes.
    rows.sort(key=lambda row: (row.address is not None, -abs(row.after - row.before), row.address))
    shown = sorted(rows[:_MAX_ROWS], key=lambda row: row.address or "")
    return ShareTable(calls, shown, omitted=len(rows) - len(shown))


def _title(call: CallSample) -> str:
    words = ["Calls"]
    if call.method != ANY_METHOD:
        words += ["to", call.method]
    if call.metadata:
        words += ["with", ", ".join(f"{name}={value}" for name, value in call.metadata)]
    return " ".join(words)
