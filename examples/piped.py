"""Run a program whose output may be closed before its end, as by `head`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NoReturn

READER_GONE = 141
"""The exit code that a shell gives to a program which SIGPIPE has ended."""


def run(main: Callable[[], int | None]) -> NoReturn:
    """Run a program and exit with what it returns, without an error when its output was closed."""
    code: int | None = READER_GONE
    try:
        code = main()
        sys.stdout.flush()
    except* BrokenPipeError:
        os.dup2(
            os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno()
        )  # or the interpreter would complain at its end
    sys.exit(code)
