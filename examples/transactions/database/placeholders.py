"""Scan SQL text: convert `?` placeholders for drivers that use `%s`, and recognize statements that write."""

import functools
import re

_TOKENS = re.compile(
    r"""(?P<text>'(?:[^']|'')*') | "(?:[^"]|"")*" | `[^`]*` | (?P<tag>\$\w*\$).*?(?P=tag)
    | --[^\n]* | /\*.*?\*/ | \? | %""",
    re.DOTALL | re.VERBOSE,
)
_WRITES = re.compile(r"^(?![ (]*(SELECT|WITH|VALUES|TABLE|SHOW|PRAGMA)\b)|\b(INTO|DELETE|UPDATE .*\bSET)\b")
_CALLS = re.compile(r"\b(?!(COUNT|SUM|MIN|MAX|COALESCE|SELECT|FROM|WHERE|AND|OR|IN|AS|EXISTS)\b)\w+ ?\(")


@functools.lru_cache(maxsize=1000)
def effect(query: str) -> str:
    """Return "writes" if a statement changes rows, "calls" if it calls a function that might, or else ""."""
    words = " ".join(_TOKENS.sub(" ", query).upper().split())
    return "writes" if _WRITES.search(words) else "calls" if _CALLS.search(words) else ""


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
