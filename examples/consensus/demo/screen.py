"""The demo's live output: a table on a terminal, otherwise plain lines."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from examples.consensus.demo.status_monitor import ServerRow, StatusMonitor
from examples.search.timeline import EntryKind, Timeline, TimelineEntry

_REDRAW_S = 0.2
_LAST_ENTRIES = 12
_STYLES = {"leader": "bold green", "follower": "", "killed": "red", "cut off": "yellow", "paused": "yellow"}


@contextlib.asynccontextmanager
async def screen(
    console: Console, timeline: Timeline, monitor: StatusMonitor, counts: Callable[[], str]
) -> AsyncIterator[None]:
    """Show live output until the block exits. The last frame remains on screen.

    Args:
        counts: a function that returns a summary of the writes and elections so far.
    """
    if not console.is_terminal or console.is_dumb_terminal:

        def tell(entry: TimelineEntry) -> None:
            if entry.kind is EntryKind.PART:
                for row in monitor.rows():
                    console.print(f"          {_words(row)}", soft_wrap=True)
                console.print(f"          {counts()}", soft_wrap=True)
            console.print(_line(entry), soft_wrap=True)

        timeline.on_entry(tell)
        yield
        return
    with Live(console=console, auto_refresh=False) as live:

        def redraw() -> None:
            live.update(_picture(timeline, monitor.rows(), counts()), refresh=True)

        async def keep_redrawing() -> None:
            while True:
                redraw()
                await asyncio.sleep(_REDRAW_S)

        redrawing = asyncio.create_task(keep_redrawing())
        try:
            yield
        finally:
            redrawing.cancel()
            redraw()


def _picture(timeline: Timeline, rows: list[ServerRow], counts: str) -> Group:
    lines = [_line(entry) for entry in timeline.entries[-_LAST_ENTRIES:]]
    lines += [Text() for _ in range(_LAST_ENTRIES - len(lines))]
    for line in lines:
        line.no_wrap, line.overflow = True, "ellipsis"
    return Group(Text(), _table(rows), Text(), Text(f"  {counts}"), Text(), *lines)


def _table(rows: list[ServerRow]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False)
    for heading in ("server", "pid", "role"):
        table.add_column(heading, no_wrap=True, min_width=9)
    for heading in ("term", "commit", "applied", "keys"):
        table.add_column(heading, justify="right", no_wrap=True, min_width=8)
    for row in rows:
        role = _role(row)
        numbers = _numbers(row)
        table.add_row(row.name, str(row.pid), Text(role, _STYLES.get(role, "yellow")), *numbers)
    return table


def _role(row: ServerRow) -> str:
    return row.state if row.state != "up" else "starting" if row.status is None else row.status.role


def _numbers(row: ServerRow) -> list[str]:
    status = row.status
    if status is None or row.state == "killed":
        return ["-"] * 4
    return [f"{number:,}" for number in (status.term, status.commit, status.applied, status.keys)]


def _words(row: ServerRow) -> str:
    term, commit, applied, keys = _numbers(row)
    return f"{row.name}: {_role(row)}, term {term}, commit {commit}, applied {applied}, keys {keys}"


def _line(entry: TimelineEntry) -> Text:
    return Text(f"{entry.at_s:6.1f} s  {entry.text}", "bold" if entry.kind is EntryKind.PART else "")
