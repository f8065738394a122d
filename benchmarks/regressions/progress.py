"""The progress of a comparison: a bar on a terminal, and otherwise a line every minute."""

import contextlib
import sys
import time
from typing import Self

from benchmarks.progress import Bar

_LINE_EVERY_S = 60.0


class Progress:
    """The progress through a number of steps, each of which takes about `step_s` seconds."""

    def __init__(self, steps: int, step_s: float) -> None:
        self._step_s = step_s
        self._bar = Bar()
        self._bar.plan(steps * step_s)
        self._stack = contextlib.ExitStack()
        self._started = time.monotonic()
        self._next_line_s = 0.0

    def __enter__(self) -> Self:
        if sys.stderr.isatty():  # otherwise, closing the bar would print an empty line
            self._stack.enter_context(self._bar)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started

    def show(self, text: str) -> None:
        """Show what is running now."""
        if sys.stderr.isatty() or self.elapsed_s >= self._next_line_s:
            self._next_line_s = self.elapsed_s + _LINE_EVERY_S
            self._bar.show(text)

    def advance(self) -> None:
        """Record that a step is done."""
        self._bar.advance(self._step_s)
