"""Parse SQL statements to find the table, the columns and the condition of the rows they change.

If one of these cannot be determined, the statement is rejected with a suggested alternative. Results are cached because
parsing is slower than execution. Requires ``pip install sqlglot``.
"""

import functools
import re
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

if TYPE_CHECKING:
    from sqlglot import Token, exp

DIALECT = "sqlite"
KEPT_TEXTS = 1000
"""Size of the cache of parsed statements."""
LONGEST_QUOTE = 200
"""Maximum number of characters of a statement to quote in an error."""
_KNOWN = {
    "SELECT": {"expressions", "from_", "where", "order", "locks"},
    "INSERT": {"this", "expression", "conflict"},
    "UPDATE": {"this", "expressions", "where"},
    "DELETE": {"this", "where"},
}
"""The clauses that each kind of statement may have."""
_OTHERWISE = {
    "alternative": ("OR REPLACE or a similar clause", "UPDATE the row or, if there is none, INSERT it"),
    "db": ("the name of a database", "Name the table alone"),
    "distinct": ("DISTINCT", "Lock the rows first, and read them with a second query"),
    "from_": ("FROM", "SELECT what it needs from other tables first"),
    "group": ("GROUP BY", "Lock the rows first, and read them with a second query"),
    "joins": ("a join", "SELECT what it needs from other tables first"),
    "limit": ("LIMIT", "Select the rows with a WHERE clause"),
    "returning": ("RETURNING", "SELECT the rows with a separate statement"),
    "with_": ("WITH", "SELECT what it needs first"),
}
"""Unsupported clauses, each with its description and a suggested alternative."""


class Unsupported(ValueError):
    """A statement whose changes could not be undone, or whose rows cannot be locked."""

    def __init__(self, text: str, why: str, way_out: str) -> None:
        text = text if len(text) <= LONGEST_QUOTE else f"{text[:LONGEST_QUOTE]}..."
        super().__init__(f"{text!r} cannot be part of an `at` transaction: {why}. {way_out}")


class Cell(NamedTuple):
    """A value in an inserted row: its SQL text and the slice of the statement's parameters that it uses."""

    text: str
    values: slice


class Statement(NamedTuple):
    """A parsed statement. Names keep their case and their quotes.

    Attributes:
        text: the SQL to run.
        kind: the first keyword.
        table: the table that is changed or locked. Empty for a query that does neither.
        source: the table as the condition refers to it, including any alias.
        condition: the WHERE clause. Empty for an INSERT or a statement that affects all rows.
        values: the slice of the statement's parameters that the condition uses.
        columns: the columns that are set. Empty for an INSERT without a column list.
        rows: the rows that an INSERT adds.
    """

    text: str
    kind: str
    table: str = ""
    source: str = ""
    condition: str = ""
    values: slice = slice(0)
    columns: tuple[str, ...] = ()
    rows: tuple[tuple[Cell, ...], ...] = ()


@functools.lru_cache(KEPT_TEXTS)
def read(text: str) -> Statement:
    """Parse a statement. Raises Unsupported if it could not be undone."""
    try:
        import sqlglot
    except ImportError as error:
        message = "the scheme `at` reads SQL with sqlglot: pip install sqlglot"
        raise ImportError(message, name="sqlglot") from error

    try:
        tokens = sqlglot.tokenize(text, dialect=DIALECT)
    except sqlglot.TokenError as error:
        raise Unsupported(text, "it cannot be parsed", "Pass strings as parameters") from error
    while tokens and tokens[-1].token_type.name == "SEMICOLON":
        tokens.pop()
    kind = tokens[0].text.upper() if tokens else ""
    if kind not in {*_KNOWN, "WITH"}:
        why = f"it does not start with one of {', '.join(_KNOWN)}"
        raise Unsupported(text, why, "Rewrite it as one of these statements")
    words = " ".join(token.token_type.name for token in tokens)
    if "SEMICOLON" in words:
        raise Unsupported(text, "it contains several statements", "Run them one by one")
    if kind in {"SELECT", "WITH"} and re.search(r"\b(INTO|DELETE|(?<!FOR )(?<!FOR VAR VAR )UPDATE)\b", words):
        raise Unsupported(text, "it has WITH or SELECT around a write", "Pass each write to `run` separately")
    if kind in {"SELECT", "WITH"} and _find(tokens, "FOR") is None:
        return Statement(text, "SELECT")
    if kind == "WITH":
        _refuse(text, "with_")
    try:
        tree: Any = sqlglot.parse_one(text[: tokens[-1].end + 1], dialect=DIALECT)
    except sqlglot.ParseError as error:
        raise Unsupported(text, "it cannot be parsed", "Use simpler statements") from error
    for part, value in tree.args.items():
        if value and part not in _KNOWN[kind]:
            _refuse(text, part)
    if kind == "INSERT":
        return _insert(text, tree)
    table = tree.args["from_"].this if kind == "SELECT" else tree.this
    start = _find(tokens, "WHERE")
    end = _find(tokens, "ORDER_BY", "FOR") if kind == "SELECT" else None
    condition = [] if start is None else tokens[start:end]
    before = _count(tokens[:start])
    if any(token.text.upper() in {"RANDOM", "RANDOMBLOB"} for token in condition):
        raise Unsupported(text, "its condition is not deterministic", "SELECT the rows, then use their keys")
    return Statement(
        text if kind != "SELECT" else text[: tokens[_find(tokens, "FOR") or 0].start],
        kind,
        _name(text, table),
        table.sql(dialect=DIALECT),
        text[condition[0].start : condition[-1].end + 1] if condition else "",
        slice(before, before + _count(condition)) if condition else slice(0),
        tuple(_columns(text, tree)) if kind == "UPDATE" else (),
    )


def _insert(text: str, tree: exp.Insert) -> Statement:
    from sqlglot import exp

    target, values, conflict = tree.this, tree.expression, tree.args.get("conflict")
    if not isinstance(values, exp.Values):
        raise Unsupported(text, "it has no VALUES", "SELECT the rows first, and INSERT them with VALUES")
    if conflict and str(conflict.args["action"]).upper() != "DO NOTHING":
        raise Unsupported(text, "it may change an existing row", "Use ON CONFLICT DO NOTHING, then UPDATE")
    table = target.this if isinstance(target, exp.Schema) else target
    columns = target.expressions if isinstance(target, exp.Schema) else ()
    rows, count = [], 0
    for row in values.expressions:
        cells = []
        for cell in row.expressions:
            first, count = count, count + sum(1 for _ in cell.find_all(exp.Placeholder))
            cells.append(Cell(cell.sql(dialect=DIALECT), slice(first, count)))
        rows.append(tuple(cells))
    names = tuple(column.sql(dialect=DIALECT) for column in columns)
    return Statement(
        text, "INSERT", _name(text, table), table.sql(dialect=DIALECT), columns=names, rows=tuple(rows)
    )


def _name(text: str, table: Any) -> str:
    """Return the name of a plain table reference. Raises Unsupported for anything else."""
    from sqlglot import exp

    if not isinstance(table, exp.Table):
        raise Unsupported(text, "its target is not a table", "Name the table")
    for part, value in table.args.items():
        if value and part not in {"this", "alias"}:
            _refuse(text, part)
    return str(table.this.sql(dialect=DIALECT))


def _columns(text: str, tree: exp.Update) -> list[str]:
    from sqlglot import exp

    columns = []
    for change in tree.expressions:
        if not isinstance(change.this, exp.Column):
            raise Unsupported(text, "it sets several columns at once", "Set each of them: SET a = ?, b = ?")
        columns.append(change.this.this.sql(dialect=DIALECT))
    return columns


def _refuse(text: str, part: str) -> NoReturn:
    what, way_out = _OTHERWISE.get(part, (part.strip("_").upper(), "Use a simpler statement"))
    raise Unsupported(text, f"it has {what}", way_out)


def _find(tokens: list[Token], *kinds: str) -> int | None:
    """Return the index of the first token of the given kinds outside parentheses."""
    depth = 0
    for index, token in enumerate(tokens):
        kind = token.token_type.name
        if depth == 0 and kind in kinds:
            return index
        depth += (kind == "L_PAREN") - (kind == "R_PAREN")
    return None


def _count(tokens: list[Token]) -> int:
    """Count the placeholders in `tokens`."""
    return sum(token.token_type.name == "PLACEHOLDER" for token in tokens)
