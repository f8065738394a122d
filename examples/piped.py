"""Run a program whose stdout may be closed early, for example by `head`."""

import os
import sys
from collections.abc import Callable
from typing import NoReturn

READER_GONE = 141
"""The exit status that a shell reports for a program killed by SIGPIPE."""


def run(main: Callable[[], int | None]) -> NoReturn:
    """Run `main` and exit with its return value. If stdout is closed, exit without a traceback."""
    code: int | None = READER_GONE
    try:
        code = main()
        sys.stdout.flush()
    except* BrokenPipeError:
        # Avoid another error when the interpreter flushes stdout on exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(code)
