"""Logging for commands that serve: one line per record, whatever text clients have sent."""

from __future__ import annotations

import logging
import textwrap

from rpcfw._core.text.printable import as_line, as_text

FORMAT = "%(asctime)s %(levelname)s %(name)s [%(process)d] %(message)s"


def start_logging() -> None:
    """Log to stderr, unless the program that is served has set up logging itself."""
    if logging.getLogger().handlers:
        return
    handler = logging.StreamHandler()
    handler.setFormatter(LineFormatter(FORMAT))
    logging.basicConfig(level=logging.INFO, handlers=[handler])


class LineFormatter(logging.Formatter):
    """Keeps each record on one line. Tracebacks follow indented, so that none of their lines looks like a record."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record."""
        known, record.exc_text = record.exc_text, None  # another formatter has cached its own text there
        try:
            return super().format(record)
        finally:
            record.exc_text = known

    def formatMessage(self, record: logging.LogRecord) -> str:  # the name is given by logging
        """The line of a record."""
        return as_line(super().formatMessage(record))

    def formatException(self, ei: object) -> str:  # the name is given by logging
        """The traceback of the record's exception."""
        return textwrap.indent(as_text(super().formatException(ei)), "  ")  # type: ignore[arg-type]

    def formatStack(self, stack_info: str) -> str:  # the name is given by logging
        """The stack where it was logged."""
        return textwrap.indent(as_text(stack_info), "  ")
