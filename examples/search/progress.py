"""Progress bars for the demo. Nothing is written unless the output is a terminal."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

Look = Callable[[], tuple[float, float | None, str]]
"""A function that returns the amount completed, the total (None if unknown) and a status text."""

_REDRAW_S = 0.1


@contextlib.asynccontextmanager
async def bars(console: Console, looks: Mapping[str, Look]) -> AsyncIterator[None]:
    """Show one progress bar per entry in `looks`. The bars remain on screen after the block exits."""
    if not console.is_terminal or console.is_dumb_terminal:
        yield
        return
    columns = (TextColumn("  {task.description}"), BarColumn(20), TextColumn("{task.fields[note]}"))
    with Progress(*columns, console=console) as progress:
        tasks = {progress.add_task(name, total=None, note=""): look for name, look in looks.items()}

        def redraw() -> None:
            for task, look in tasks.items():
                done, total, note = look()
                progress.update(task, completed=done, total=total, note=note)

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
