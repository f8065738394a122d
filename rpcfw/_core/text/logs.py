"""rpcfw's loggers, which escape control characters before a record reaches the program's handlers.

Method names, addresses and error messages can come from a peer. Unescaped, they could forge log lines (CWE-117).
"""

import contextlib
import logging
import textwrap
import traceback
from collections.abc import Iterator

from rpcfw._core.text.printable import as_line, as_text


def get_logger(name: str) -> logging.Logger:
    """Return the logger with this name, with a filter that escapes its records."""
    logger = logging.getLogger(name)
    logger.addFilter(_escape)  # has no effect if the logger has the filter already
    return logger


def _escape(record: logging.LogRecord) -> bool:
    """Escape the message and the traceback of a record, if either needs it."""
    # Logging catches errors in handlers but not in filters, and any `__str__` can raise one.
    with contextlib.suppress(Exception):
        message = record.getMessage()
        if (escaped := as_line(message)) != message:
            record.msg, record.args = "%s", (escaped,)
    with contextlib.suppress(Exception):
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and _needs_escaping(error):
            # Formatters print `exc_text` if it is set. Error trackers still get the exception from `exc_info`.
            text = "".join(traceback.format_exception(error)).removesuffix("\n")
            # A traceback keeps its line breaks, so indent every line to keep it from looking like a new record.
            record.exc_text = textwrap.indent(as_text(text), "  ")
    return True


def _needs_escaping(error: BaseException) -> bool:
    """Return whether the message or notes of an exception, or of any related exception, contain control characters.

    Line breaks count as control characters.
    """
    for current in related_errors(error):
        try:
            text = "".join([str(current), *getattr(current, "__notes__", ())])
        except Exception:
            return True
        # The traceback of a SyntaxError also shows the parsed source, which is not part of `text`.
        if not text.isprintable() or isinstance(current, SyntaxError):
            return True
    return False


def related_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, its causes and contexts, and the members of its groups."""
    pending = [error]
    visited: set[int] = set()
    while pending:
        current = pending.pop()
        if current is None or id(current) in visited:
            continue
        visited.add(id(current))
        yield current
        pending += (current.__cause__, current.__context__)
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
