"""Print the results of the tour: its steps, a trace and some metrics."""

from collections.abc import Sequence

from rich.console import Console
from rich.table import Table
from rich.tree import Tree

from examples.shop.metrics import MethodCalls
from examples.shop.tour import Step
from examples.shop.traces import Span


def print_steps(console: Console, steps: Sequence[Step]) -> None:
    """Print a table with one row per step."""
    table = Table("actor", "action", "result", "")
    for step in steps:
        table.add_row(step.who, step.what, step.outcome, "ok" if step.is_right else "[red]WRONG")
    console.print(table)


def print_trace(console: Console, spans: Sequence[Span]) -> None:
    """Print a trace as a tree of spans."""
    trees: dict[bytes, Tree] = {}
    for span in spans:
        took_ms = (span.ended_ns - span.began_ns) / 1e6
        label = f"{span.name}  [dim]{span.service} {span.pid}, {took_ms:.0f} ms[/]"
        if span.failed:
            label += "  [red]failed[/]"
        parent = trees.get(span.parent_id)
        trees[span.span_id] = Tree(label) if parent is None else parent.add(label)
    console.print(trees[spans[0].span_id])


def print_metrics(console: Console, calls: Sequence[MethodCalls]) -> None:
    """Print a table with one row per method and status."""
    table = Table("method", "status", "calls", "mean ms")
    for each in calls:
        table.add_row(each.method, each.status, str(each.count), f"{each.mean_ms:.1f}")
    console.print(table)
