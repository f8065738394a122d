"""Compares each instance's share of the calls under two versions of a service's rules.

The current shares are measured if there are statistics. To estimate the others, the client's routing code selects the
permitted instances, which share the calls by weight. A balancer that considers latency or load deviates from the
weights. The estimate keeps that deviation, unless the new rules select another balancer.
The console cannot know a client's own balancer and routers.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw._cli.call.inventory import InventoryEntry
from rpcfw._cli.console.effects import ANY_METHOD, CallSample, DryRun, canary_ranges, samples
from rpcfw.config.rules.model import Rules, TargetRules

_MAX_ROWS = 20
_MAX_ROUTED_TABLES = 5
_DEFAULT_BALANCER = "the default (power_of_two)"
_IGNORING_LOAD = ("round_robin", "smooth_weighted", "weighted_random")

Shares = Mapping[str | None, float]
"""The share of each address, from 0 to 1. The key None has the calls that fail."""


@dataclasses.dataclass(frozen=True, slots=True)
class ShareRow:
    """The share of one instance, or of the calls that fail if `address` is None."""

    address: str | None
    before: float
    after: float | None


@dataclasses.dataclass(frozen=True, slots=True)
class ShareTable:
    """The shares of one kind of call, and the number of instances that are left out of `rows`."""

    calls: str
    rows: list[ShareRow]
    omitted: int
    is_measured: bool


def compare_shares(
    service: str,
    old_rules: Rules,
    new_rules: Rules,
    entries: Sequence[InventoryEntry],
    rates: Mapping[str, float],
) -> list[ShareTable]:
    """Return a table for each route and tag whose shares change, followed by one for the ordinary calls.

    `rates` has the measured calls per second by address. They include the calls of all current routes and tags, so if
    there are any, the measured shares get a table of their own.
    """
    own = [entry for entry in entries if entry.registration.service == service]
    if not own:
        return []
    old = old_rules.services.get(service, TargetRules())
    new = new_rules.services.get(service, TargetRules())
    instances = [entry.registration for entry in own]
    old_run = DryRun(service, old, own)
    new_run = DryRun(service, new, own)
    *routed, ordinary = samples([new, old], instances)

    tables: list[ShareTable] = []
    for call in routed:
        before, after = (_shares(run, call, {}) for run in (old_run, new_run))
        if before != after:
            tables.append(_table(_title(call), before, after, []))
        if len(tables) == _MAX_ROUTED_TABLES:
            break
    addresses = [each.endpoint.address for each in instances]
    title = "Calls without a route or tag" if routed else "All calls"
    estimated = _shares(old_run, ordinary, {})
    measured = _measured(old_run, rates, failing=estimated.get(None, 0.0))
    has_only_ordinary_calls = samples([old], instances) == [ordinary]
    if measured and has_only_ordinary_calls:
        bias = {each: measured[each] / share for each, share in estimated.items() if share}
        keeps_bias = _balancer(old_run) == _balancer(new_run) and _balancer(new_run) not in _IGNORING_LOAD
        # An instance without calls may just have been restored, so its share says nothing about its speed.
        if not (keeps_bias and all(bias.values())):
            bias = {}
        return [
            *tables,
            _table(title, measured, _shares(new_run, ordinary, bias), addresses, is_measured=True),
        ]
    tables.append(_table(title, estimated, _shares(new_run, ordinary, {}), addresses))
    if measured:
        tables.append(_table("All calls", measured, None, addresses, is_measured=True))
    return tables


def balancer_change(
    service: str, old_rules: Rules, new_rules: Rules, entries: Sequence[InventoryEntry]
) -> str:
    """Return a notice if the new rules select another balancer, or an empty string."""
    own = [entry for entry in entries if entry.registration.service == service]
    old = _balancer(DryRun(service, old_rules.services.get(service, TargetRules()), own))
    new = _balancer(DryRun(service, new_rules.services.get(service, TargetRules()), own))
    if old == new:
        return ""
    notice = f"This rule changes the balancer from {old} to {new}."
    if new in _IGNORING_LOAD and old not in _IGNORING_LOAD:
        notice += " That balancer ignores latency and load, so a slow instance can get more calls than now."
    return notice


def _balancer(run: DryRun) -> str:
    """Return the balancer of a client that has not chosen its own. A weight rule can select `weighted_random`."""
    enabled = [each.endpoint.address for each in run.live if not run.routing.excludes(each)]
    if any(map(run.table.weight.get, enabled)) and run.table.balancer in (
        None,
        "power_of_two",
        "round_robin",
    ):
        return "weighted_random"
    return run.table.balancer or _DEFAULT_BALANCER


def _measured(run: DryRun, rates: Mapping[str, float], failing: float) -> Shares:
    """Return the measured shares, or none unless there are calls and every serving instance reports them."""
    total = sum(rates.values())
    if not total or any(each.endpoint.address not in rates for each in run.live):
        return {}
    shares: dict[str | None, float] = {
        address: (1 - failing) * rate / total for address, rate in rates.items()
    }
    if failing:  # no server counts these calls
        shares[None] = failing
    return shares


def _shares(run: DryRun, call: CallSample, bias: Shares) -> Shares:
    """Estimate the shares of a kind of call. `bias` has the factor by which the balancer favors each address."""
    shares: dict[str | None, float] = defaultdict(float)
    for start, end in canary_ranges([run.table]):
        portion = (end - start) / 100
        plan = run.plan(call, draw=start)
        if not plan.nodes or any(rule.is_forced for rule in plan.ignored):
            shares[None] += portion
            continue
        weights = {
            each: weight * bias.get(each, 1) for each, weight in _weights(run.table, plan.nodes).items()
        }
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


def _table(
    calls: str, before: Shares, after: Shares | None, always_listed: Sequence[str], is_measured: bool = False
) -> ShareTable:
    addresses = {*before, *(after or ()), *always_listed}
    rows = [
        ShareRow(each, before.get(each, 0.0), after.get(each, 0.0) if after else None) for each in addresses
    ]
    # The calls that fail come first, and then the largest changes.
    rows.sort(key=lambda row: (row.address is not None, -abs((row.after or 0) - row.before), row.address))
    shown = sorted(rows[:_MAX_ROWS], key=lambda row: row.address or "")
    return ShareTable(calls, shown, omitted=len(rows) - len(shown), is_measured=is_measured)


def _title(call: CallSample) -> str:
    words = ["Calls"]
    if call.method != ANY_METHOD:
        words += ["to", call.method]
    if call.metadata:
        words += ["with", ", ".join(f"{name}={value}" for name, value in call.metadata)]
    return " ".join(words)
