"""Compute the cost of a scheme from its recorded orders and from the amount of application code it needs."""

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
    """The measurements for one scheme.

    Attributes:
        calls: number of calls between servers per order.
        overhead: framework calls per branch, excluding the instructions sent to the branch.
        syncs: disk syncs per order, or None if not measured.
        seen: intermediate states visible to others during a successful order, or None if not measured.
        seen_failed: intermediate states visible during an order that fails at its second step.
        locked_ms: how long an order locks its products. 0 if it takes no locks, None if unknown.
        blocked_s: how long the products stay locked while the coordinator is down.
        lines: lines of code in the shop for this scheme.
        apart: performance without contention.
        together: performance when all customers use the same product and account.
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
    """Collect the measurements for a scheme."""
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
    """Return the number of calls to the coordinator per branch, such as those that enlist it or lock rows."""
    calls = _calls(events)
    branches = sum(call.what == "enlist" for call in calls)
    for_branches = [call for call in calls if call.is_framework and call.to == "coordinator"]
    return (len(for_branches) - 2) / branches if branches else 0.0  # exclude `begin` and `decide`


def _between(events: Sequence[RecordedEvent]) -> int:
    return max(0, sum(event.kind == "change" for event in events) - 1)


def _held_s(events: Sequence[RecordedEvent]) -> float:
    """Return the time from the first call to the stock service until its last reply."""
    times = [event.at for event in events if event.to == "stock"]
    return max(times) - min(times)


def user_lines(shop: ModuleType) -> int:
    """Count the lines of code in a shop module and the shop modules it uses, excluding imports and documentation."""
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
