"""Serializes the fields of a log record as one line of ASCII-only JSON."""

import re
from typing import Any

import orjson

_MAX_DEPTH = 100
"""Maximum nesting depth of the JSON output (orjson allows 255). Deeper containers are converted to strings."""
_NOT_PRINTABLE_ASCII = re.compile(r"[^ -~]")


def json_line(fields: dict[str, Any]) -> str:
    """Return the fields as JSON. Values that JSON cannot represent are converted to strings."""
    line = orjson.dumps(_convert(fields, ())).decode()
    # The log's stream may have any encoding, and some readers split lines at U+0085 or U+2028.
    return _NOT_PRINTABLE_ASCII.sub(_escape, line)


def _escape(match: re.Match[str]) -> str:
    """Return the JSON escape of a character. One above U+FFFF becomes two escapes, for its surrogate pair."""
    return "\\u" + match[0].encode("utf-16-be").hex(" ", 2).replace(" ", "\\u")


def _convert(value: Any, parents: tuple[int, ...]) -> Any:
    """Convert a value to one that orjson accepts. `parents` holds the IDs of the enclosing containers."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, float):
        # orjson rejects subclasses of float.
        return float(value)
    if isinstance(value, int):
        try:
            # `int.__repr__` also returns digits for a subclass with its own repr, such as an `IntEnum`.
            return orjson.Fragment(int.__repr__(value))  # orjson rejects integers of more than 64 bits
        except ValueError:  # more digits than Python converts to decimal
            return hex(value)
    if isinstance(value, dict | list | tuple) and id(value) not in parents and len(parents) < _MAX_DEPTH:
        parents = (*parents, id(value))
        if isinstance(value, dict):
            return {_key(key): _convert(item, parents) for key, item in list(value.items())}
        return [_convert(item, parents) for item in value]
    return text_of(value)


def _key(key: object) -> str:
    # As in the `json` module, the keys None, True and False become "null", "true" and "false".
    return orjson.dumps(key).decode() if key is None or isinstance(key, bool) else text_of(key)


def text_of(value: object) -> str:
    """Return `str(value)` with lone surrogates escaped, or a placeholder if `str` fails."""
    try:
        text = value if isinstance(value, str) else str(value)
    except Exception:
        return f"<unprintable {type(value).__name__}>"
    return text.encode(errors="backslashreplace").decode()
