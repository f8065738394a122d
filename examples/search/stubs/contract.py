"""Client stubs and server skeletons of `examples.search.contract`; edit the interface, not this file.

Made by `rpcfw gen examples.search.contract -o examples/search/stubs`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import TypeGuard

import rpcfw

from ..contract import (
    BadQuery,
    Count,
    Document,
    Hit,
    Refined,
    Refinement,
    Search,
    Status,
    Uploaded,
)

_SEARCH = rpcfw.spec_of(Search)
_SEARCH_COUNT = _SEARCH.methods["count"]
_SEARCH_FIND = _SEARCH.methods["find"]
_SEARCH_UPLOAD = _SEARCH.methods["upload"]
_SEARCH_REFINE = _SEARCH.methods["refine"]
_SEARCH_STATUS = _SEARCH.methods["status"]


class SearchStub(rpcfw.Stub):
    """Full-text search over source code.

    A query consists of one or more terms, and a file must contain all of them. A term is either a word or an ``"exact
    phrase"``. A word matches a whole identifier or a part of one (``chunk`` matches ``read_chunk`` and
    ``ChunkReader``). A phrase matches consecutive words, ignoring punctuation. Matching is case-insensitive.
    """

    service = _SEARCH

    async def count(self, query: str) -> Count:
        """Count the matching files and the occurrences of the query's terms in them."""
        return await self._call(_SEARCH_COUNT, (query,))

    def find(self, query: str, limit: int = 100) -> AsyncIterator[Hit]:
        """Stream up to `limit` matching lines as they are found, starting with the best file."""
        return self._stream(_SEARCH_FIND, (query, limit))

    async def upload(self, documents: AsyncIterator[Document]) -> Uploaded:
        """Add documents to the index of the server that handles the call. Each is searchable immediately."""
        return await self._call(_SEARCH_UPLOAD, (documents,))

    def refine(self, steps: AsyncIterator[Refinement]) -> AsyncIterator[Refined]:
        """Search interactively. Each step changes the query and receives the updated results."""
        return self._stream(_SEARCH_REFINE, (steps,))

    async def status(self) -> Status:
        """Return the server's identity and the size of its index."""
        return await self._call(_SEARCH_STATUS, ())


class SearchBlockingStub(rpcfw.BlockingStub):
    """Full-text search over source code.

    A query consists of one or more terms, and a file must contain all of them. A term is either a word or an ``"exact
    phrase"``. A word matches a whole identifier or a part of one (``chunk`` matches ``read_chunk`` and
    ``ChunkReader``). A phrase matches consecutive words, ignoring punctuation. Matching is case-insensitive.
    """

    service = _SEARCH

    def count(self, query: str) -> Count:
        """Count the matching files and the occurrences of the query's terms in them."""
        return self._call(_SEARCH_COUNT, (query,))

    def find(self, query: str, limit: int = 100) -> Iterator[Hit]:
        """Stream up to `limit` matching lines as they are found, starting with the best file."""
        return self._stream(_SEARCH_FIND, (query, limit))

    def upload(self, documents: Iterable[Document]) -> Uploaded:
        """Add documents to the index of the server that handles the call. Each is searchable immediately."""
        return self._call(_SEARCH_UPLOAD, (documents,))

    def refine(self, steps: Iterable[Refinement]) -> Iterator[Refined]:
        """Search interactively. Each step changes the query and receives the updated results."""
        return self._stream(_SEARCH_REFINE, (steps,))

    def status(self) -> Status:
        """Return the server's identity and the size of its index."""
        return self._call(_SEARCH_STATUS, ())


class SearchSkeleton(rpcfw.Skeleton):
    """Full-text search over source code.

    A query consists of one or more terms, and a file must contain all of them. A term is either a word or an ``"exact
    phrase"``. A word matches a whole identifier or a part of one (``chunk`` matches ``read_chunk`` and
    ``ChunkReader``). A phrase matches consecutive words, ignoring punctuation. Matching is case-insensitive.
    """

    service = _SEARCH

    @abstractmethod
    async def count(self, query: str) -> Count:
        """Count the matching files and the occurrences of the query's terms in them."""

    @abstractmethod
    def find(self, query: str, limit: int = 100) -> AsyncIterator[Hit]:
        """Stream up to `limit` matching lines as they are found, starting with the best file.

        Implement as `async def` with `yield`.
        """

    @abstractmethod
    async def upload(self, documents: AsyncIterator[Document]) -> Uploaded:
        """Add documents to the index of the server that handles the call. Each is searchable immediately."""

    @abstractmethod
    def refine(self, steps: AsyncIterator[Refinement]) -> AsyncIterator[Refined]:
        """Search interactively. Each step changes the query and receives the updated results.

        Implement as `async def` with `yield`.
        """

    @abstractmethod
    async def status(self) -> Status:
        """Return the server's identity and the size of its index."""


def is_bad_query(error: object) -> TypeGuard[BadQuery]:
    """Return whether an error is an instance of `BadQuery`."""
    return isinstance(error, BadQuery)
