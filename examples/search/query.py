"""Query parsing and tokenization. A query is a set of terms, and a term is one or more consecutive words.

The index and the queries share the definitions of words and spellings in this module.
"""

import dataclasses
import re
from collections.abc import Callable
from functools import lru_cache

Term = tuple[str, ...]
"""A sequence of consecutive lowercase words. Most terms have only one word."""

words_of: Callable[[str], list[str]] = re.compile(r"\w+").findall
"""Split a line into identifiers, keywords and numbers, preserving case."""

_parts_of: Callable[[str], list[str]] = re.compile(
    r"[A-Z]+(?=[A-Z][a-z])"  # the HTTP of HTTPServer
    r"|[A-Z]*[^\WA-Z_]+"  # Server, server2, SHA256, größe
    r"|[A-Z]+"  # MAX
).findall
_pieces_of = re.compile(r'"([^"]*)"|([^\s"]+)').finditer


@lru_cache(maxsize=1 << 16)
def spellings(word: str) -> tuple[str, ...]:
    """Return the lowercase index keys of a word: the word itself and its snake_case or CamelCase parts."""
    return tuple(dict.fromkeys((word.lower(), *(part.lower() for part in _parts_of(word)))))


class QueryError(ValueError):
    """The query is invalid. The message describes the problem and how to fix it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Query:
    """Terms that must all occur in a file, each listed once. A query without terms matches every file."""

    terms: tuple[Term, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Query:
        """Parse space-separated terms, such as ``word "exact phrase" module.name``.

        Raises:
            QueryError: a quote is not closed, a term contains no word, or the query is empty.
        """
        if text.count('"') % 2:
            raise QueryError(f"the query {text!r} has an unclosed quote; add a closing quote")
        pieces = [match[0] for match in _pieces_of(text)]
        if not pieces:
            raise QueryError(f"the query {text!r} is empty; provide at least one word")
        return cls(tuple(dict.fromkeys(_parse_term(piece, text) for piece in pieces)))

    def adding(self, other: Query) -> Query:
        """Return a copy of this query with the terms of `other` added."""
        return Query(tuple(dict.fromkeys(self.terms + other.terms)))

    def removing(self, other: Query) -> Query:
        """Return a copy of this query without the terms of `other`."""
        return Query(tuple(term for term in self.terms if term not in other.terms))

    def __str__(self) -> str:
        return " ".join(term[0] if len(term) == 1 else f'"{" ".join(term)}"' for term in self.terms)


def _parse_term(piece: str, text: str) -> Term:
    term = tuple(word.lower() for word in words_of(piece))
    if not term:
        raise QueryError(
            f"the query {text!r} has a term that contains no word: {piece}; "
            "remove it, because only letters, digits and underscores are indexed"
        )
    return term
