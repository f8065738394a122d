"""The interface and messages of the search service.

The stubs in `examples.search.stubs` are generated from this file. The search itself is implemented in
`examples.search.index`.
"""

import dataclasses
import enum
from collections.abc import AsyncIterator
from typing import Protocol

import rpcfw


class BadQuery(rpcfw.ServiceError):
    """The query is invalid. The client raises this same exception type."""

    query: str
    problem: str


@dataclasses.dataclass(frozen=True, slots=True)
class Count:
    """The number of files that match a query, and the number of times its terms occur in them."""

    files: int
    occurrences: int


@dataclasses.dataclass(frozen=True, slots=True)
class Hit:
    """A matching line. `line` starts at 1. `score` is the score of the file, and higher is better."""

    path: str
    line: int
    text: str
    score: float


@dataclasses.dataclass(frozen=True, slots=True)
class Document:
    """A file to index. Uploading the same path again replaces the file."""

    path: str
    text: str


@dataclasses.dataclass(frozen=True, slots=True)
class Uploaded:
    """The number of documents, UTF-8 bytes and words that an upload added."""

    documents: int
    size_bytes: int
    words: int


class Action(enum.Enum):
    """Whether a refinement adds or removes its term."""

    ADD = "add"
    REMOVE = "remove"


@dataclasses.dataclass(frozen=True, slots=True)
class Refinement:
    """A step in an interactive search that adds or removes a word or an ``"exact phrase"``."""

    term: str
    action: Action = Action.ADD


@dataclasses.dataclass(frozen=True, slots=True)
class RankedFile:
    """A matching file and its BM25 score, higher is better."""

    path: str
    score: float


@dataclasses.dataclass(frozen=True, slots=True)
class Refined:
    """The state of an interactive search after a step: the full query, the match count and the best files."""

    query: str
    count: Count
    best: list[RankedFile]


@dataclasses.dataclass(frozen=True, slots=True)
class Status:
    """The identity of a server and the size of its index."""

    node: str
    pid: int
    python: str
    documents: int
    size_bytes: int
    words: int


@rpcfw.service("search.Search", version="1.0")
class Search(Protocol):
    """Full-text search over source code.

    A query consists of one or more terms, and a file must contain all of them. A term is either a word or an ``"exact
    phrase"``. A word matches a whole identifier or a part of one (``chunk`` matches ``read_chunk`` and
    ``ChunkReader``). A phrase matches consecutive words, ignoring punctuation. Matching is case-insensitive.
    """

    @rpcfw.idempotent
    @rpcfw.method(raises=[BadQuery])
    async def count(self, query: str) -> Count:
        """Count the matching files and the occurrences of the query's terms in them."""
        ...

    @rpcfw.idempotent
    @rpcfw.method(raises=[BadQuery], subscription=False)
    def find(self, query: str, limit: int = 100) -> AsyncIterator[Hit]:
        """Stream up to `limit` matching lines as they are found, starting with the best file."""
        ...

    async def upload(self, documents: AsyncIterator[Document]) -> Uploaded:
        """Add documents to the index of the server that handles the call. Each is searchable immediately."""
        ...

    @rpcfw.method(raises=[BadQuery], subscription=True)
    def refine(self, steps: AsyncIterator[Refinement]) -> AsyncIterator[Refined]:
        """Search interactively. Each step changes the query and receives the updated results."""
        ...

    @rpcfw.idempotent
    async def status(self) -> Status:
        """Return the server's identity and the size of its index."""
        ...
