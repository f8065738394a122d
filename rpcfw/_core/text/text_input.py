"""Decodes text and JSON from files and pipes, in the encodings that editors and spreadsheets commonly use.

The encoding is UTF-8, unless the file begins with the byte order mark of UTF-16 or UTF-32; the locale does not matter.
Legacy encodings cannot be detected reliably, so they raise an error that includes the line number. This module does not
open files.
"""

from __future__ import annotations

import collections
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

_READ_BYTES = 64 * 1024
_SHOWN = 40
"""The maximum number of characters of a line to quote in an error message."""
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


def text_of(data: bytes) -> str:
    """Decode the contents of a file and normalize its line endings. Raises TextError if the encoding is invalid."""
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise TextError(f"failed to decode the file as {encoding.upper()}; save it as UTF-8") from None
        raise _not_utf8(data, error.start) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def secret_text_of(data: bytes) -> str:
    """Decode a file that contains secrets. Unlike `text_of`, this never includes the contents in an error message."""
    try:
        return text_of(data)
    except TextError as error:
        raise TextError("not valid UTF-8 or UTF-16; save it as UTF-8", error.line) from None


def lines_of(read: Callable[[int], bytes]) -> Iterator[str]:
    """Yield the decoded lines of a byte stream, without line endings. Raises TextError if the encoding is invalid.

    Args:
        read: Reads up to the given number of bytes, and returns empty bytes at the end of the stream.
    """
    part = read(_READ_BYTES)
    if not json.detect_encoding(part).startswith("utf-8"):
        while more := read(_READ_BYTES):
            part += more
        yield from text_of(part).split("\n")
        return
    number, rest = 0, b""
    while part:
        *ended, rest = (rest + part).split(b"\n")
        for line in ended:
            for one in line.removesuffix(b"\r").split(b"\r"):
                number += 1
                yield _line(one, number)
        part = read(_READ_BYTES)
    for one in rest.split(b"\r"):
        number += 1
        yield _line(one, number)


def json_of(text: str, *, parse_float: Callable[[str], Any] = float) -> Any:
    """Parse JSON. Raises TextError if it is invalid or has duplicate keys."""
    try:
        return json.loads(text, object_pairs_hook=_object, parse_float=parse_float)
    except json.JSONDecodeError as error:
        raise TextError(error.msg + hint_at(text, error.pos), error.lineno) from None
    except _DuplicateKeyError as error:
        # The parser does not report the position. It is only certain if the key appears exactly twice in the text.
        places = [*re.finditer(rf"{re.escape(json.dumps(error.name, ensure_ascii=False))}\s*:", text)]
        line = text.count("\n", 0, places[1].start()) + 1 if len(places) == 2 else 0
        raise RepeatedNameError(f"the key {error.name!r} appears twice; remove the duplicate", line) from None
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
    before, rest = text[:at].rstrip(), text[at:].partition("\n")[0]
    first = rest[:1]
    if first.isspace() and not first.isascii():
        return f"; replace the whitespace character U+{ord(first):04X} with a regular space"
    # For a trailing comma, Python 3.13 reports the position of the comma, and earlier versions that of the bracket.
    if first == ",":
        before, first = ",", text[at + 1 :].lstrip()[:1]
    if first in ("}", "]") and before.endswith(","):
        return f"; remove the trailing comma before {first}"
    if rest.startswith("```"):
        return "; remove the Markdown code fences (```)"
    if rest.startswith(("//", "/*", "#")):
        return "; remove the comment"
    quote = first if first in _TYPOGRAPHIC else ""
    if first in ('"', "'"):  # a string that only ends with a typographic quote
        quote = next((character for character in rest if character in _TYPOGRAPHIC), "")
    return f"; replace the typographic quote {quote} with {_TYPOGRAPHIC[quote]}" if quote else ""


def _line(data: bytes, number: int) -> str:
    try:
        return data.decode().removeprefix("\ufeff")  # also within a file, if several were concatenated
    except UnicodeDecodeError as error:
        raise TextError(_not_utf8(data, error.start).reason, number) from None


def _not_utf8(data: bytes, at: int) -> TextError:
    begin = data.rfind(b"\n", 0, at) + 1
    line = data[begin:].partition(b"\n")[0][: at - begin + _SHOWN // 2]
    shown = line.decode(errors="backslashreplace").strip()[-_SHOWN:]
    return TextError(f"not UTF-8: {shown}; save it as UTF-8", data.count(b"\n", 0, at) + 1)


class _DuplicateKeyError(Exception):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


def _object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    if len(found) < len(members):
        counted = collections.Counter(name for name, _ in members)
        raise _DuplicateKeyError(counted.most_common(1)[0][0])
    return found
