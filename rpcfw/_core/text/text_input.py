"""Decodes text and JSON from files and pipes.

`json.detect_encoding` chooses between UTF-8, UTF-16 and UTF-32; the locale does not matter. Any other encoding raises
an error with the line number. That error never quotes the text, which may be a secret. This module does not open files.
"""

import collections
import io
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

_MARK = "\N{BYTE ORDER MARK}"
"""Decoding removes this mark from the start of a file. Files that were joined with `cat` have one each."""
_DOUBLE_QUOTES = (
    "\N{LEFT DOUBLE QUOTATION MARK}\N{RIGHT DOUBLE QUOTATION MARK}\N{DOUBLE LOW-9 QUOTATION MARK}"
)
_SINGLE_QUOTES = "\N{LEFT SINGLE QUOTATION MARK}\N{RIGHT SINGLE QUOTATION MARK}"
_TYPOGRAPHIC = {**dict.fromkeys(_DOUBLE_QUOTES, '"'), **dict.fromkeys(_SINGLE_QUOTES, "'")}


class TextError(ValueError):
    """Raised when text cannot be decoded or parsed.

    Attributes:
        reason: A description of the problem and how to fix it.
        line: The line number, starting at 1, or 0 if it is unknown.
    """

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {reason}" if line else reason)
        self.reason = reason
        self.line = line


class RepeatedNameError(TextError):
    """Raised when a JSON object has a duplicate key, because one of the values would be lost."""


def decoded(data: bytes) -> str:
    """Decode the contents of a file, with its original line endings. Raises TextError if the encoding is invalid."""
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise _encoding_error(error) from None


def text_of(data: bytes) -> str:
    """Decode the contents of a file and normalize its line endings. Raises TextError if the encoding is invalid."""
    text = decoded(data).replace("\r\n", "\n").replace("\r", "\n")
    return text.replace(f"\n{_MARK}", "\n")


def lines_of(file: io.RawIOBase) -> Iterator[str]:
    """Yield the lines of an unbuffered file or pipe as they arrive, without line endings, and then close it.

    Raises TextError if the encoding is invalid.
    """
    buffered = io.BufferedReader(file)
    start = buffered.peek()
    lines_read = 0
    with io.TextIOWrapper(buffered, json.detect_encoding(start)) as text:
        if not start:  # a terminal reports the end of its input only once
            return
        try:
            for line in text:
                lines_read += 1
                yield line.removeprefix(_MARK).removesuffix("\n")
        except UnicodeDecodeError as error:
            raise _encoding_error(error, lines_read) from None


def json_of(text: str, *, parse_float: Callable[[str], Any] = float) -> Any:
    """Parse JSON. Raises TextError if it is invalid or has duplicate keys."""
    try:
        return json.loads(text, object_pairs_hook=_object, parse_float=parse_float)
    except json.JSONDecodeError as error:
        raise TextError(error.msg + hint_at(text, error.pos), error.lineno) from None
    except _DuplicateKeyError as error:
        (name,) = error.args
        # The parser does not report the position. It is only certain if the key appears exactly twice in the text.
        places = [*re.finditer(rf"{re.escape(json.dumps(name, ensure_ascii=False))}\s*:", text)]
        line = text.count("\n", 0, places[1].start()) + 1 if len(places) == 2 else 0
        raise RepeatedNameError(f"the key {name!r} appears twice; remove the duplicate", line) from None
    except RecursionError:
        raise TextError("values are nested too deeply") from None


def hint_at(text: str, at: int) -> str:
    """Return a hint about common errors, such as typographic quotes, to append to a parser's message.

    Args:
        text: the text that could not be parsed.
        at: the position of the error.
    """
    if not text.strip():
        return "; the input is empty"
    before = text[:at].rstrip()
    rest = text[at:].partition("\n")[0]
    first = rest[:1]
    if first.isspace() and not first.isascii():
        return f"; replace the whitespace character U+{ord(first):04X} with a regular space"
    # For a trailing comma, a parser reports the position of either the comma or the bracket.
    if first == ",":
        before = ","
        first = text[at + 1 :].lstrip()[:1]
    if first in ("}", "]") and before.endswith(","):
        return f"; remove the trailing comma before {first}"
    if rest.startswith("```"):
        return "; remove the Markdown code fences (```)"
    if rest.startswith(("//", "/*", "#")):
        return "; remove the comment"
    if first in ('"', "'", *_TYPOGRAPHIC):  # a string may also only end with a typographic quote
        for quote in first + rest:
            if quote in _TYPOGRAPHIC:
                return f"; replace the typographic quote {quote} with {_TYPOGRAPHIC[quote]}"
    is_second_string = before.endswith(('"', "'")) and re.match(r"""("[^"]*"|'[^']*')\s*([,\]#]|$)""", rest)
    return "; a comma may be missing between two strings" if is_second_string else ""


def _encoding_error(error: UnicodeDecodeError, earlier_lines: int = 0) -> TextError:
    valid = error.object[: error.start].decode(error.encoding, "replace")
    line = earlier_lines + valid.count("\n") + 1
    return TextError(f"not {error.encoding.upper()}; save it as UTF-8", line)


class _DuplicateKeyError(Exception):
    """Raised by `_object`, with the key as its argument."""


def _object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    if len(found) < len(members):
        counted = collections.Counter(name for name, _ in members)
        raise _DuplicateKeyError(counted.most_common(1)[0][0])
    return found
