"""A progress line on stderr. It is updated in place in a terminal, and printed periodically otherwise."""

import sys
import time
from collections.abc import Callable

from rpcfw._cli.output import say
from rpcfw._core.text.printable import as_line

LOG_S = 10.0
"""Interval between progress lines if stderr is not a terminal."""


class ProgressLine:
    """Shows the progress of a command.

    Args:
        every_s: Minimum interval between updates in a terminal.
        began_s: Start of the first interval. Defaults to now.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self, every_s: float, began_s: float | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock = clock
        self._terminal = sys.stderr.isatty()
        self.every_s = every_s if self._terminal else LOG_S
        self._shown_at_s = clock() if began_s is None else began_s
        self._shown_length = 0  # the next line must overwrite this many characters

    def due(self) -> bool:
        """Return True and reset the timer if the progress line is due to be redrawn."""
        now_s = self._clock()
        if now_s - self._shown_at_s < self.every_s:
            return False
        self._shown_at_s = now_s
        return True

    def show(self, line: str) -> None:
        """Show a new progress line in place of the previous line."""
        line = as_line(line)
        if self._terminal:
            print(f"\r{line:<{self._shown_length}}", end="", file=sys.stderr, flush=True)
            self._shown_length = len(line)
        else:
            say(line)

    def clear(self) -> None:
        """Erase the progress line. Call this before printing other output."""
        if self._shown_length:
            print(f"\r{'':<{self._shown_length}}\r", end="", file=sys.stderr, flush=True)
            self._shown_length = 0
