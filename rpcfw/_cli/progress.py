"""A progress line on stderr: updated in place in a terminal, printed again at intervals elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from rpcfw._cli.output import say
from rpcfw._core.text.printable import as_line

LOG_S = 10.0
"""Interval between lines if stderr is a file, which keeps all of them."""


class ProgressLine:
    """Shows the progress of a command.

    Args:
        every_s: the shortest interval between updates in a terminal.
        began_s: start of the first interval; by default now.
        clock: returns monotonic seconds.
    """

    def __init__(
        self, every_s: float, began_s: float | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock = clock
        self._terminal = sys.stderr.isatty()
        self.every_s = every_s if self._terminal else LOG_S
        self._told_s = clock() if began_s is None else began_s
        self._shown = 0

    def due(self) -> bool:
        """Whether a new line is due. If so, the next interval starts."""
        now_s = self._clock()
        if now_s - self._told_s < self.every_s:
            return False
        self._told_s = now_s
        return True

    def show(self, line: str) -> None:
        """Replace the line that was shown before."""
        line = as_line(line)
        if self._terminal:
            print(f"\r{line:<{self._shown}}", end="", file=sys.stderr, flush=True)
            self._shown = len(line)
        else:
            say(line)

    def clear(self) -> None:
        """Remove the line, before other output."""
        if self._shown:
            print(f"\r{'':<{self._shown}}\r", end="", file=sys.stderr, flush=True)
            self._shown = 0
