"""Print the demo's step headings and result tables.

This module only formats output. The data comes from `traffic` and `course`.
"""

from collections import Counter
from collections.abc import Sequence

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

import rpcfw
from examples.search.cluster import SearchProcess
from examples.search.contract import Search, Status
from examples.search.course import Plan
from examples.search.timeline import EntryKind, TimelineEntry
from examples.search.traffic import Traffic, Turn, percentile

_STREAMS = {
    rpcfw.CallKind.UNARY: "none",
    rpcfw.CallKind.SERVER_STREAM: "server",
    rpcfw.CallKind.CLIENT_STREAM: "client",
    rpcfw.CallKind.BIDIRECTIONAL: "both",
}
_NUMBERS = (
    "calls",
    "p50\nms",
    "p99\nms",
    "MB\nsent",
    "MB\nrecv",
    "rpcfw\nretries",
    "caller\nretries",
    "failed",
)
_AGAIN = (
    "rpcfw retries calls that the contract declares idempotent. The caller retries\n"
    "interrupted streams and uploads, which only the application knows to be safe."
)
_PROBLEMS_SHOWN = 10


def print_part(console: Console, part: str, text: str) -> None:
    """Print the heading of a step."""
    console.print(Text.assemble("\n", (part, "bold"), " ", text))


def print_holding(console: Console, status: Status) -> None:
    """Print the size of each server's index."""
    size_mb = status.size_bytes / 1e6
    console.print(
        f"  each server has indexed {status.documents:,} files, {size_mb:.1f} MB, {status.words:,} words"
    )


def print_calls(console: Console, traffic: Traffic, attempts: Counter[str]) -> None:
    """Print the calls, latency, message bytes, retries and failures of each method."""
    table = _table("method", "streams", numbers=_NUMBERS)
    for name, statistics in traffic.by_method.items():
        table.add_row(
            name,
            _STREAMS[rpcfw.spec_of(Search).methods[name].kind],
            f"{statistics.calls:,}",
            f"{percentile(statistics.latencies_ms, 50):.1f}",
            f"{percentile(statistics.latencies_ms, 99):.1f}",
            f"{statistics.bytes_out / 1e6:.2f}",
            f"{statistics.bytes_back / 1e6:.2f}",
            f"{attempts[name] - statistics.calls - statistics.asked_again:,}",
            f"{statistics.asked_again:,}",
            f"{statistics.failed:,}",
        )
    _print_table(console, "Calls", table)
    console.print(_AGAIN, style="dim")


def print_shares(
    console: Console, turns: Sequence[tuple[Plan, Turn]], servers: Sequence[SearchProcess]
) -> None:
    """Print each server's share of the calls, and the throughput and latency, for each balancer."""
    slow = servers[-1].node
    headings = [
        plan.name.replace(" ", "\n", 1) + (f"\n{slow} slow" if plan.slow else "\n") for plan, _ in turns
    ]
    table = _table("server", numbers=["weight", *headings])
    for server in servers:
        shares = (_share(turn.by_node, server.node) for _, turn in turns)
        table.add_row(server.node, f"{server.weight}", *shares)
    table.add_section()
    table.add_row("calls", "", *(f"{turn.by_node.total():,}" for _, turn in turns))
    table.add_row("calls/s", "", *(f"{turn.by_node.total() / turn.seconds:,.0f}" for _, turn in turns))
    for percent in (50, 99):
        values = (f"{percentile(turn.latencies_ms, percent):,.1f}" for _, turn in turns)
        table.add_row(f"p{percent} ms", "", *values)
    _print_table(console, "Share of calls by balancer", table)


def print_timeline(console: Console, entries: Sequence[TimelineEntry]) -> None:
    """Print the demo's stages and actions, timed from the first call. Cluster events were already shown live."""
    table = _table(numbers=["s"])
    table.add_column("event")
    for entry in entries:
        if entry.kind is not EntryKind.NOTICE:
            style = "bold" if entry.kind is EntryKind.PART else ""
            indent = "" if entry.kind is EntryKind.PART else "  "
            table.add_row(f"{entry.at_s:.1f}", Text(indent + entry.text, style))
    _print_table(console, "Timeline", table)


def print_result(console: Console, traffic: Traffic) -> None:
    """Print the first few error messages and the total number of failed calls."""
    console.print()
    for problem in traffic.problems[:_PROBLEMS_SHOWN]:
        console.print(problem, style="red", markup=False)
    if len(traffic.problems) > _PROBLEMS_SHOWN:
        console.print(f"and {len(traffic.problems) - _PROBLEMS_SHOWN:,} more", style="red")
    console.print(f"failed calls: {traffic.failed}", style="bold red" if traffic.failed else "bold green")


def print_commands(console: Console, shells: Sequence[tuple[str, Sequence[str]]]) -> None:
    """Print commands for the user to copy, without wrapping them."""
    console.print("\nTry it yourself:")
    for what, lines in shells:
        console.print(f"  {what}:", markup=False)
        for line in lines:
            console.print(f"    {line}", markup=False, soft_wrap=True)


def _share(answered: Counter[str], node: str) -> str:
    return f"{100 * answered[node] / max(1, answered.total()):.1f} %"


def _table(*texts: str, numbers: Sequence[str]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 1, 0, 0))
    for heading in texts:
        table.add_column(heading)
    for heading in numbers:
        table.add_column(heading, justify="right")
    return table


def _print_table(console: Console, title: str, table: Table) -> None:
    console.print(f"\n{title}", style="bold")
    console.print(table)
