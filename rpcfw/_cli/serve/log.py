"""Logging for server commands. Each record stays on one line, even if it contains text from clients."""

from __future__ import annotations

import logging
import textwrap

from rpcfw._core.text.printable import as_line, as_text

FORMAT = "%(asctime)s %(levelname)s %(name)s [%(process)d] %(message)s"


def start_logging() -> None:
    """Log to stderr, unless the application has already configured logging."""
    if logging.getLogger().handlers:
        return
    handler = logging.StreamHandler()
    handler.setFormatter(LineFormatter(FORMAT))
    logging.basicConfig(level=logging.INFO, handlers=[handler])


class LineFormatter(logging.Formatter):
    """A log formatter that keeps each message on one line. Tracebacks are indented to set them apart from records."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record."""
        known, record.exc_text = record.exc_text, None  # ignore text cached by another formatter
        try:
            return super().format(record)
        finally:
            record.exc_text = known

    def formatMessage(self, record: logging.LogRecord) -> str:  # overrides logging.Formatter
        """Format the message as a single line."""
        return as_line(super().formatMessage(record))

    def formatException(self, ei: object) -> str:  # overrides logging.Formatter
        """Format the traceback with indentation."""
        return textwrap.indent(as_text(super().formatException(ei)), "  ")  # type: ignore[arg-type]

    def formatStack(self, stack_info: str) -> str:  # overrides logging.Formatter
        """Format the stack trace with indentation."""
        return textwrap.indent(as_text(stack_info), "  ")
