"""Logging for server commands. Each record stays on one line, even if it contains text from clients."""

import logging
import sys
import textwrap

from rpcfw._cli.output import format_messages
from rpcfw._core.text.printable import as_line, as_text

FORMAT = "%(asctime)s %(levelname)s %(name)s [%(process)d] %(message)s"


def start_logging(level: str | None = None, format: str | None = None) -> None:
    """Log to stderr, unless the application has already configured logging.

    A level or format also overrides the application's choice for the root logger and its stdout and stderr handlers.
    """
    root = logging.getLogger()
    if not root.handlers:
        default = logging.StreamHandler()
        default.setFormatter(LineFormatter(FORMAT))
        logging.basicConfig(level=logging.INFO, handlers=[default])
    if level:
        root.setLevel(level.upper())
    if format:
        for handler in root.handlers:
            if getattr(handler, "stream", None) in (sys.stdout, sys.stderr):
                handler.setFormatter(_json_formatter() if format == "json" else LineFormatter(FORMAT))
    if format == "json":
        logging.captureWarnings(True)


def use_json_messages() -> None:
    """Print the command's own messages, and records logged before `start_logging`, as JSON."""
    formatter = _json_formatter()

    def convert(text: str) -> str:
        level = {"error": logging.ERROR, "warning": logging.WARNING}.get(text.partition(":")[0], logging.INFO)
        return formatter.format(logging.LogRecord("rpcfw.run", level, "", 0, text, None, None))

    format_messages(convert)
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(formatter)


def _json_formatter() -> logging.Formatter:
    from rpcfw.telemetry.access_log import JsonFormatter

    return JsonFormatter()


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
