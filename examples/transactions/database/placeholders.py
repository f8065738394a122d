"""Convert `?` placeholders for drivers that use `%s`."""

from __future__ import annotations

import functools
import re

_TOKENS = re.compile(
    r"""(?P<text>'(?:[^']|'')*') | "(?:[^"]|"")*" | `[^`]*` | --[^\n]* | /\*.*?\*/ | \? | %""",
    re.DOTALL | re.VERBOSE,
)


@functools.lru_cache(maxsize=1000)
def with_percents(statement: str, *, escapes_backslashes: bool = False) -> str:
    """Replace each `?` placeholder with `%s`, except inside strings, quoted names and comments.

    Args:
        statement: standard SQL, in which a backslash in a string is an ordinary character.
        escapes_backslashes: whether the database treats backslashes as escape characters.
    """

    def replaced(token: re.Match[str]) -> str:
        if token[0] == "?":
            return "%s"
        found = token[0].replace("%", "%%")
        return found.replace("\\", "\\\\") if escapes_backslashes and token["text"] else found

    return _TOKENS.sub(replaced, statement)
