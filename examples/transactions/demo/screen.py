"""What the demo shows: a live table of the scenes on a terminal, lines elsewhere, and the comparison. Layout only."""

from __future__ import annotations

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
    "calls": "between the servers, for one order",
    "syncs": "writes of one order that had to reach a disk",
    "locks ms": "how long nobody else can have the products of an order",
    "blocked s": f"the same while the coordinator is away, for {OUTAGE_S:g} s at most, and starts",
    "seen": "states in between that others see, of an order that is bought/that is aborted",
    "p50 ms": f"until a customer is told, with {CUSTOMERS} who have nothing in common",
    "p99 ms": "the same, for the slowest of a hundred",
    "apart /s": "orders of these customers",
    "same /s": "the same where all want one product, and pay from one account",
    "cpu ms": "what an order costs all servers and its customer",
    "lines": "of code that the shop has for the scheme",
}
"""What the comparison has, and what that is."""


class Screen:
    """Use it as ``with screen.live(): ...``."""

    def __init__(self, console: Console, schemes: Sequence[str], scenes: Sequence[str]) -> None:
        self._console = console
        self._cells = {scheme: dict.fromkeys(scenes, Text()) for scheme in schemes}
        self._live: Live | None = None

    @contextlib.contextmanager
    def live(self) -> Iterator[None]:
        """Show how far it is until leaving; the last picture stays."""
        if not self._console.is_terminal or self._console.is_dumb_terminal:
            yield
            return
        with Live(self._table(), console=self._console, auto_refresh=False) as self._live:
            yield

    def begin(self, scheme: str, scene: str) -> None:
        """A scene begins."""
        self._cells[scheme][scene] = Text("...", "yellow")
        self._redraw()

    def end(self, scheme: str, name: str, scene: Scene) -> None:
        """It is over."""
        self._cells[scheme][name] = Text(f"{scene.told}\n{_duration(scene.over_s)}")
        if self._live is None:
            waited = f"the customer is told after {_duration(scene.told_s)}, all is over after"
            self._console.print(
                f"{scheme:9} {name:19} {scene.told}; {waited} {_duration(scene.over_s)}", soft_wrap=True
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
    """What each scheme costs."""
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
    """A scheme's figures as the comparison shows them, without its name."""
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
