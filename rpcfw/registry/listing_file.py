"""Parses a TOML or JSON list of servers, with error messages that include the line number and a fix.

These files are written by hand, so whitespace around names and URLs is ignored, and the error for an unquoted name
shows the corrected line. `rpcfw.registry.file` decides when to load the file.
"""

import difflib
import json
import re
import tomllib
from collections.abc import Mapping
from typing import Any

from rpcfw._core.text.text_input import TextError, hint_at, json_of, text_of
from rpcfw.registry.listing import ENTRY_MEMBERS, Listing, ListingError

MAX_FILE_BYTES = 8 << 20
"""Maximum file size."""
FORMAT = 1
"""The newest supported format version. Files do not have to specify a version."""
SUFFIXES = (".toml", ".json")
_LONGEST_SAMPLE = 200


class ListingFileError(Exception):
    """Raised when a service discovery file is invalid. The message includes the path and the line number."""


def read_listing(path: str, data: bytes, previous: Listing | None = None) -> Listing:
    """Parse the TOML or JSON content of a service discovery file, or raise `ListingFileError`.

    The extension of `path` determines the format. Entries that `previous` has are not parsed again.
    """
    if len(data) > MAX_FILE_BYTES:
        raise ListingFileError(f"{path} is larger than the maximum size of {MAX_FILE_BYTES:,} bytes")
    try:
        text = text_of(data)
        content = json_of(text) if path.lower().endswith(".json") else _toml_of(text)
    except TextError as error:
        place = f", line {error.line}" if error.line else ""
        raise ListingFileError(f"{path}{place}: {error.reason}") from None
    services = _services(path, text, content)
    for name, value in services.items():
        _refuse_unquoted(path, text, name, value)
    try:
        return Listing(services, previous)
    except ListingError as error:
        raise ListingFileError(f"{path}, line {_line(text, error.service, error.value)}: {error}") from None


def _services(path: str, text: str, content: Any) -> dict[str, Any]:
    members = content if isinstance(content, dict) else {}
    for name in members:
        if name not in ("services", "format"):
            raise ListingFileError(
                f"{path}, line {_line(text, name)}: {name!r} is not a valid key; expected 'services'"
            )
    written = members.get("format", 0)
    if not isinstance(written, int) or written > FORMAT:
        raise ListingFileError(
            f"{path}, line {_line(text, 'format')}: the file was written by a newer version of rpcfw (format "
            f"version {written!r}, but the latest supported version is {FORMAT}); upgrade rpcfw"
        )
    services = members.get("services")
    if not isinstance(services, dict):
        raise ListingFileError(
            f"{path}, line 1: the 'services' table is missing; add it and list the URLs of each service"
        )
    return services


def _toml_of(text: str) -> Any:
    """Parse a TOML document, or raise `TextError` if it is invalid."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        message, _, place = str(error).partition(" (at ")
        where = re.search(r"line (\d+), column (\d+)", place)
        if where is None:  # the end of the document
            raise TextError(message, text.count("\n") + 1) from None
        lines = text.split("\n")
        number, column = int(where[1]), int(where[2])
        at = sum(len(line) + 1 for line in lines[: number - 1]) + column - 1
        hint = hint_at(text, at) or _quoting_hint(lines[number - 1])
        raise TextError(message + hint, number) from None
    except RecursionError:
        raise TextError("values are nested too deeply") from None


def _quoting_hint(line: str) -> str:
    """Return a hint that shows how to quote the key in a line of TOML.

    Returns an empty string if the key does not need quotes.
    """
    found = re.match(r"""\s*([^\s"'=\[\]#]+)\s*=\s*(.*)""", line)
    if found is None or re.fullmatch(r"[\w.-]+", found[1], re.ASCII):
        return ""
    return f'; quote the name: "{found[1]}" = {found[2][:_LONGEST_SAMPLE]}'


def _refuse_unquoted(path: str, text: str, name: str, value: Any) -> None:
    """Raise `ListingFileError` for an unquoted dotted name, which TOML parses as nested tables."""
    parts = [name]
    while isinstance(value, Mapping) and value:
        key = next(iter(value))
        # A key such as "endpoints", even if misspelled, belongs to the service's table rather than to its name.
        if difflib.get_close_matches(key.lower(), ENTRY_MEMBERS, n=1):
            break
        parts.append(key)
        value = value[key]
    # Only a list or a table can be a service's entry. For other values, quotes would not help, so
    # `Listing` reports the error.
    if len(parts) == 1 or not isinstance(value, list | Mapping):
        return
    whole = json.dumps(".".join(parts), ensure_ascii=False)
    sample = json.dumps(value, ensure_ascii=False, default=str)
    sample = sample if len(sample) <= _LONGEST_SAMPLE else "[...]"
    if path.lower().endswith(".json"):
        written = f"{whole}: {sample}"
    else:
        written = f"[services.{whole}]" if isinstance(value, Mapping) else f"{whole} = {sample}"
    raise ListingFileError(
        f"{path}, line {_line(text, *parts)}: the service name {'.'.join(parts)} was parsed as nested tables; "
        f"quote the name: {written}"
    )


def _line(text: str, *words: str) -> int:
    """Find the line number to show in an error message.

    The words are searched for in order, each starting from the previous match, and the line of the last match is
    returned. Words that are not found are skipped.
    """
    at = 0
    for word in words:
        found = re.compile(rf"(?<!\w){re.escape(word)}(?!\w)").search(text, at)
        if found is not None:
            at = found.start()
    return text.count("\n", 0, at) + 1
