"""What a scheme costs, counted in the records of its orders and in the code that its users write."""

from __future__ import annotations

import ast
import dataclasses
import inspect
from collections.abc import Sequence
from types import ModuleType

from examples.transactions.demo.load import Pace
from examples.transactions.demo.recorder import RecordedEvent
from examples.transactions.demo.scenes import Scenes
from examples.transactions.shop.servers import SHOPS


@dataclasses.dataclass(frozen=True, slots=True)
class Figures:
    """One scheme.

    Attributes:
        calls: between the servers, for one order.
        overhead: those of them that are neither the shop's own nor tell a branch what to do, for each branch.
        syncs: writes that had to reach a disk, for one order; None if it was not measured.
        seen: intermediate states that others can see, for an order that is bought; None if it was not measured.
        seen_failed: the same for one that fails at its second step.
        locked_ms: how long nobody else can have the products of an order; 0 where they always can, None if unknown.
        blocked_s: the same while the coordinator is away.
        lines: of code that the shop has for this scheme.
        apart: customers who have nothing to do with each other.
        together: customers who want the same product, from the same account.
    """

    calls: int
    overhead: float
    syncs: int | None
    seen: int | None
    seen_failed: int | None
    locked_ms: float | None
    blocked_s: float
    lines: int
    apart: Pace
    together: Pace


def figures(scenes: Scenes, scheme: str, apart: Pace, together: Pace) -> Figures:
    """What was counted and measured of a scheme."""
    bought, failed = scenes.scenes["success"].events, scenes.scenes["no money"].events
    calls = _calls(bought)
    is_seen = any(event.kind == "change" for event in bought)
    return Figures(
        len(calls),
        overhead(bought),
        scenes.syncs,
        _between(bought) if is_seen else None,
        _between(failed) if is_seen else None,
        None if scenes.has_locks is None else 1000 * _held_s(bought) * scenes.has_locks,
        scenes.blocked_s,
        user_lines(SHOPS[scheme]),
        apart,
        together,
    )


def _calls(events: Sequence[RecordedEvent]) -> list[RecordedEvent]:
    return [event for event in events if event.kind == "call" and event.who != "customer"]


def overhead(events: Sequence[RecordedEvent]) -> float:
    """Calls of the framework for each branch, besides those that tell it what to do: to enlist it, to lock rows."""
    calls = _calls(events)
    branches = sum(call.what == "enlist" for call in calls)
    for_branches = [call for call in calls if call.is_framework and call.to == "coordinator"]
    return (len(for_branches) - 2) / branches if branches else 0.0  # it is begun and decided once


def _between(events: Sequence[RecordedEvent]) -> int:
    return max(0, sum(event.kind == "change" for event in events) - 1)


def _held_s(events: Sequence[RecordedEvent]) -> float:
    """From the first call of the stock to its last reply."""
    times = [event.at for event in events if event.to == "stock"]
    return max(times) - min(times)


def user_lines(shop: ModuleType) -> int:
    """Lines of code in a shop, and in other shops that it takes something from. Without imports and documentation."""
    shops = {each.__name__: each for each in SHOPS.values()}
    taken = {getattr(value, "__module__", "") for value in vars(shop).values()} | {shop.__name__}
    return sum(_lines(inspect.getsource(module)) for name, module in shops.items() if name in taken)


def _lines(source: str) -> int:
    tree = ast.parse(source)
    left_out: set[int] = set()
    for node in ast.walk(tree):
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if isinstance(node, ast.stmt) and (is_text or isinstance(node, ast.Import | ast.ImportFrom)):
            left_out.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    written = {number for number, line in enumerate(source.splitlines(), 1) if line.partition("#")[0].strip()}
    return len(written - left_out)
