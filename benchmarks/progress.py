"""The progress of a run on standard error: a bar with the remaining time, or a line at intervals."""

import sys
import time
from types import TracebackType
from typing import Self

import rich.console
import rich.progress

_LINE_EVERY_S = 10.0


class Bar:
    """A progress bar. It is drawn between samples only, so that it does not disturb them."""

    def __init__(self) -> None:
        self._console = rich.console.Console(stderr=True)
        self._bar = rich.progress.Progress(
            rich.progress.BarColumn(bar_width=24),
            rich.progress.TaskProgressColumn(),
            rich.progress.TextColumn("{task.description}"),
            console=self._console,
            auto_refresh=False,
            transient=True,
        )
        self._task = self._bar.add_task("starting", total=1.0)
        self._total = self._done = 0.0
        self._started = time.monotonic()
        self._told = 0.0

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bar.stop()

    def plan(self, seconds: float) -> None:
        """Set the estimated duration of the run."""
        self._total = seconds
        self._bar.update(self._task, total=seconds)

    def show(self, what: str) -> None:
        """Show what is running now."""
        elapsed = time.monotonic() - self._started
        # the estimate is corrected by the time taken so far
        pace = elapsed / self._done if self._done else 1.0
        left = max(0.0, self._total - self._done) * pace
        text = f"{int(left // 60)}:{int(left % 60):02d} left  {what}"
        if self._console.is_terminal:
            self._bar.update(self._task, description=text, refresh=True)
        elif elapsed - self._told >= _LINE_EVERY_S or not self._told:
            self._told = elapsed or _LINE_EVERY_S
            share = self._done / self._total if self._total else 0.0
            print(f"{share:4.0%}  {text}", file=sys.stderr, flush=True)

    def advance(self, seconds: float) -> None:
        """Record that this part of the plan is done."""
        self._done += seconds
        self._bar.update(self._task, completed=self._done)
