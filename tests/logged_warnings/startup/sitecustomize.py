"""Reports the warnings that rpcfw logs, however the program has configured its handlers.

Python imports this module at startup if its folder is on PYTHONPATH, so it also works in a test's subprocesses.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from typing import Any

FILE_VARIABLE = "WARNINGS_OF_TEST"


def watch_warnings(report: Callable[[str], None]) -> None:
    """Call `report` with the message of each warning from now on, as one line."""
    create = logging.getLogRecordFactory()

    def create_and_report(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = create(*arguments, **keywords)
        if record.levelno == logging.WARNING and record.name.startswith("rpcfw"):
            message = str(record.msg)
            with contextlib.suppress(Exception):  # some tests log arguments that cannot be printed
                message = record.getMessage()
            report(" ".join(message.split()))
        return record

    logging.setLogRecordFactory(create_and_report)


def _append(message: str) -> None:
    with open(_PATH, "a", encoding="utf-8", errors="replace") as file:
        file.write(f"{message}\n")


if _PATH := os.environ.get(FILE_VARIABLE, ""):
    watch_warnings(_append)
