"""Wraps brackets, unions and signatures over lines in the same way as `ruff format`.

A formatter is not run because `rpcfw gen --check` compares committed text, which must not depend on the installed
formatter version. The output must still match the formatter's, or formatting the project would make the check fail.

The rules are Black's: use one line if it fits, otherwise put the content on one indented line, otherwise put one item
per line with a trailing comma. Tuples skip the middle step. The tests compare the output with ruff's.
"""

import dataclasses
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Final

INDENT: Final = 4


@dataclasses.dataclass(frozen=True, slots=True)
class Bracket:
    """A bracketed expression in generated code, such as ``dict[str, int]``, ``call(a, b)`` or ``(a, b)``.

    Attributes:
        comma_if_single: Whether to add a trailing comma after a single item, as in ``(a,)``.
        is_literal: Whether to put each item on its own line when the expression is wrapped.
    """

    head: str
    opening: str
    items: tuple[Node, ...]
    closing: str
    comma_if_single: bool = False
    is_literal: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Either:
    """A union type in generated code, such as ``int | None``."""

    operands: tuple[Node, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Labelled:
    """An expression with a fixed prefix and suffix, such as the type in ``name: int = 0``."""

    before: str
    node: Node
    after: str = ""


Node = str | Bracket | Either | Labelled
"""An expression in generated code. A plain string is never split across lines."""


def subscript(head: str, items: Iterable[Node]) -> Bracket:
    """Create a subscript expression, such as ``dict[str, int]``."""
    return Bracket(head, "[", tuple(items), "]")


def call(head: str, items: Iterable[Node]) -> Bracket:
    """Create a function call expression, such as ``f(a, b)``."""
    return Bracket(head, "(", tuple(items), ")")


def tuple_of(items: Iterable[Node]) -> Bracket:
    """Create a tuple expression, such as ``(a, b)`` or ``(a,)``."""
    return Bracket("", "(", tuple(items), ")", comma_if_single=True, is_literal=True)


def text_width(text: str) -> int:
    """Return the display width of text. Wide characters take two columns and combining characters take none."""
    if text.isascii():
        return len(text)
    return sum(map(_character_width, text))


def _character_width(character: str) -> int:
    if unicodedata.east_asian_width(character) in ("W", "F"):  # wide or full-width
        return 2
    return 0 if unicodedata.combining(character) else 1


def flat(node: Node) -> str:
    """Format an expression as a single line of source code."""
    match node:
        case str():
            return node
        case Labelled(before, inner, after):
            return f"{before}{flat(inner)}{after}"
        case Either(operands):
            return " | ".join(map(flat, operands))
        case Bracket(head, opening, items, closing):
            comma = "," if len(items) == 1 and node.comma_if_single else ""
            return f"{head}{opening}{', '.join(map(flat, items))}{comma}{closing}"


@dataclasses.dataclass(frozen=True, slots=True)
class SourceLayout:
    """Formats generated code with a maximum line length of `width` columns."""

    width: int

    def lines(self, node: Node, indent: int = 0, before: str = "", after: str = "") -> list[str]:
        """Format an expression as lines of source code, wrapping it if it is too long.

        Args:
            node: The expression to format.
            indent: The indentation of the first line.
            before: Text to insert before the expression.
            after: Text to append to the last line.
        """
        line = f"{' ' * indent}{before}{flat(node)}{after}"
        if text_width(line) <= self.width:
            return [line]
        match node:
            case str() | Bracket(items=()):
                return [line]
            case Labelled():
                return self.lines(node.node, indent, before + node.before, node.after + after)
            case Either(operands):
                first, *others = operands
                pieces = [(first, before), *((operand, "| ") for operand in others)]
                ends = [""] * len(others) + [after]
                return [
                    text
                    for (operand, start), end in zip(pieces, ends, strict=True)
                    for text in self.lines(operand, indent, start, end)
                ]
            case Bracket(head, opening, _, closing):
                return [
                    f"{' ' * indent}{before}{head}{opening}",
                    *self._content(node, indent + INDENT),
                    f"{' ' * indent}{closing}{after}",
                ]

    def _content(self, bracket: Bracket, indent: int) -> list[str]:
        items = bracket.items
        joined = " " * indent + ", ".join(map(flat, items))
        if not bracket.is_literal and text_width(joined) <= self.width:
            return [joined]
        comma = "," if len(items) > 1 or bracket.comma_if_single else ""
        return [text for item in items for text in self.lines(item, indent, after=comma)]

    def signature(
        self, opening: str, parameters: Sequence[Node], result: Node, indent: int, after: str
    ) -> list[str]:
        """Format a function signature.

        Args:
            opening: The text before the parameters, such as ``async def name``.
            parameters: The parameter nodes.
            result: The return type.
            indent: The indentation of the function.
            after: The text after the return type, including the colon.
        """
        margin = " " * indent
        listed = ", ".join(map(flat, parameters))
        line = f"{margin}{opening}({listed}) -> {flat(result)}{after}"
        if text_width(line) <= self.width:
            return [line]
        inner = " " * (indent + INDENT) + listed
        if len(parameters) > 1 and text_width(inner) <= self.width:
            body = [inner]
        else:
            body = [
                text for parameter in parameters for text in self.lines(parameter, indent + INDENT, after=",")
            ]
        if text_width(f"{margin}) -> {flat(result)}{after}") > self.width:
            fits_alone = indent + INDENT + text_width(flat(result)) <= self.width
            if isinstance(result, Either) or (isinstance(result, str) and fits_alone):
                result = call("", [result])  # puts the type in parentheses
        return [f"{margin}{opening}(", *body, *self.lines(result, indent, ") -> ", after)]
