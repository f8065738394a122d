"""The demo's output: a live table of scenes on a terminal, plain lines otherwise, and the final comparison."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from examples.transactions.demo.figures import Figures
from examples.transactions.demo.load import CUSTOMERS
from examples.transactions.demo.scenes import OUTAGE_S, Scene

_COLUMNS = {
    "calls": "calls between servers per order",
    "syncs": "disk syncs per order",
    "locks ms": "how long an order locks its products",
    "blocked s": f"lock time while the coordinator is down (up to {OUTAGE_S:g} s) and restarts",
    "seen": "intermediate states visible to others (successful order/aborted order)",
    "p50 ms": f"median order latency with {CUSTOMERS} independent customers",
    "p99 ms": "99th percentile order latency",
    "apart /s": "orders per second with independent customers",
    "same /s": "orders per second when all customers use one product and one account",
    "cpu ms": "CPU time per order, for all servers and the customer (Linux only)",
    "lines": "lines of application code for the scheme",
}
"""The columns of the comparison and their descriptions."""


class Screen:
    """Displays the progress of the scenes. Use it as ``with screen.live(): ...``."""

    def __init__(self, console: Console, schemes: Sequence[str], scenes: Sequence[str]) -> None:
        self._console = console
        self._cells = {scheme: dict.fromkeys(scenes, Text()) for scheme in schemes}
        self._live: Live | None = None

    @contextlib.contextmanager
    def live(self) -> Iterator[None]:
        """Show live progress until the block exits. The last frame remains on screen."""
        if not self._console.is_terminal or self._console.is_dumb_terminal:
            yield
            return
        with Live(self._table(), console=self._console, auto_refresh=False) as self._live:
            yield

    def begin(self, scheme: str, scene: str) -> None:
        """Mark a scene as running."""
        self._cells[scheme][scene] = Text("...", "yellow")
        self._redraw()

    def end(self, scheme: str, name: str, scene: Scene) -> None:
        """Show the result of a scene."""
        self._cells[scheme][name] = Text(f"{scene.told}\n{_duration(scene.over_s)}")
        if self._live is None:
            waited = f"reply after {_duration(scene.told_s)}, finished after"
            self._console.print(
                f"{scheme:11} {name:19} {scene.told}; {waited} {_duration(scene.over_s)}", soft_wrap=True
            )
        self._redraw()

    def _redraw(self) -> None:
        if self._live is not None:
            self._live.update(self._table(), refresh=True)

    def _table(self) -> Table:
        table = Table(box=box.SIMPLE_HEAD, show_edge=False)
        table.add_column("scheme", no_wrap=True)
        for scene in next(iter(self._cells.values()), {}):
            table.add_column(scene)
        for scheme, cells in self._cells.items():
            table.add_row(scheme, *cells.values())
        return table


def comparison(found: Mapping[str, Figures], *, is_markdown: bool = False) -> Group:
    """Build the table that compares the schemes."""
    style, between = (box.MARKDOWN, " ") if is_markdown else (box.SIMPLE_HEAD, "\n")
    table = Table(box=style, show_edge=is_markdown, padding=(0, int(is_markdown), 0, 0))
    table.add_column("scheme", no_wrap=True)
    for heading in _COLUMNS:
        table.add_column(between.join(heading.rsplit(" ", 1)), justify="right", no_wrap=True)
    for scheme, each in found.items():
        table.add_row(scheme, *cells(each))
    legend = [Text(f"{heading}: {what}", "dim") for heading, what in _COLUMNS.items()]
    return Group(table, Text(), *legend)


def cells(each: Figures) -> list[str]:
    """Format a scheme's measurements as table cells."""
    return [
        str(each.calls),
        "-" if each.syncs is None else str(each.syncs),
        "none" if each.locked_ms == 0.0 else _number(each.locked_ms),
        f"{each.blocked_s:.1f}",
        "-" if each.seen is None else f"{each.seen}/{each.seen_failed}",
        _number(each.apart.p50_ms),
        _number(each.apart.p99_ms),
        f"{each.apart.per_s:,.0f}",
        f"{each.together.per_s:,.0f}",
        _number(each.apart.processor_ms),
        str(each.lines),
    ]


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}" if value >= 9.95 else f"{value:.1f}"


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1.0 else f"{1000 * seconds:.0f} ms"
