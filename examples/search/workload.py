"""The demo's workload: a fixed list of unary and streaming requests, each with a check for its result.

The `traffic` module sends the requests and collects the statistics.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import rpcfw
from examples.search.contract import Action, Count, Document, Refinement, Search
from examples.search.corpus import python_files, read_source
from examples.search.index import Index
from examples.search.query import Query
from examples.search.stubs import SearchStub

_METHODS = rpcfw.spec_of(Search).methods

COUNTS = (
    "asyncio",
    "chunk timeout",
    "thread lock",
    "urllib.parse",
    "json decode error",
    "ThreadPoolExecutor",
    '"except OSError"',
    '"raise NotImplementedError"',
    'socket timeout "except OSError"',
    "weakref callback",
)
FINDS = (
    ("async await", 50),
    ('"class OrderedDict"', 10),
    ("ssl context", 100),
    ('"with open"', 200),
    ("zipfile", 100),
    ("pickle protocol", 400),
)
REFINEMENTS = (
    (
        Refinement("socket"),
        Refinement("timeout"),
        Refinement('"except OSError"'),
        Refinement("timeout", Action.REMOVE),
    ),
    (
        Refinement("queue"),
        Refinement("multiprocessing"),
        Refinement("queue", Action.REMOVE),
        Refinement("fork"),
    ),
)


@dataclasses.dataclass(frozen=True, slots=True)
class Question:
    """A request in the workload.

    Attributes:
        method: the method to call.
        sent: the arguments, or the items of the request stream.
        ask: a function that makes the call and yields the replies.
        problem: a function that checks the replies. It returns an error message, or "" if they are correct.
    """

    method: rpcfw.MethodSpec
    sent: Sequence[Any]
    ask: Callable[[SearchStub], AsyncIterator[Any]]
    problem: Callable[[Sequence[Any]], str]


def uploaded_documents() -> list[Document]:
    """Return the documents to upload, which are the source files of this example."""
    root = Path(__file__).parent
    return [
        Document(f"examples/search/{file.relative_to(root).as_posix()}", read_source(file))
        for file in python_files(root)
    ]


async def questions_about(stub: SearchStub) -> list[Question]:
    """Build the workload in request order, using the server's current replies as the expected results."""
    documents = uploaded_documents()
    counts = [
        count_question(query, counts_while_uploading(query, await stub.count(query), documents))
        for query in COUNTS
    ]
    finds = [
        find_question(query, limit, len([hit async for hit in stub.find(query, limit)]))
        for query, limit in FINDS
    ]
    refinements = [refine_question(steps) for steps in REFINEMENTS]
    return [
        *counts[:5],
        *finds[:3],
        refinements[0],
        *counts[5:],
        *finds[3:],
        refinements[1],
        upload_question(documents),
    ]


def counts_while_uploading(query: str, before: Count, documents: Sequence[Document]) -> list[Count]:
    """Return every count that is valid while the server has received only some of the documents."""
    index, right = Index(), [before]
    for document in documents:
        index.add(document.path, document.text)
        matches = index.search(Query.parse(query))
        added = sum(match.occurrences for match in matches)
        right.append(Count(before.files + len(matches), before.occurrences + added))
    return right


def count_question(query: str, right: Sequence[Count]) -> Question:
    """Build a unary request that checks that the count is one of `right`."""

    async def ask(stub: SearchStub) -> AsyncIterator[Count]:
        yield await stub.count(query)

    def problem(replies: Sequence[Any]) -> str:
        return "" if replies[0] in right else f"count({query!r}) returned {replies[0]}, expected {right[0]}"

    return Question(_METHODS["count"], [query], ask, problem)


def find_question(query: str, limit: int, at_least: int) -> Question:
    """Build a server-streaming request that checks the number of hits."""

    def problem(replies: Sequence[Any]) -> str:
        if at_least <= len(replies) <= limit:
            return ""
        return f"find({query!r}, {limit}) returned {len(replies)} hits, expected {at_least} to {limit}"

    return Question(_METHODS["find"], [query, limit], lambda stub: stub.find(query, limit), problem)


def upload_question(documents: Sequence[Document]) -> Question:
    """Build a client-streaming request that checks the number of documents and bytes received."""
    right = (len(documents), sum(len(document.text.encode()) for document in documents))

    async def one_after_another() -> AsyncIterator[Document]:
        for document in documents:
            yield document

    async def ask(stub: SearchStub) -> AsyncIterator[Any]:
        yield await stub.upload(one_after_another())

    def problem(replies: Sequence[Any]) -> str:
        got = (replies[0].documents, replies[0].size_bytes)
        return "" if got == right else f"upload returned {replies[0]}, expected (documents, bytes) = {right}"

    return Question(_METHODS["upload"], documents, ask, problem)


def refine_question(steps: Sequence[Refinement]) -> Question:
    """Build a bidirectional request that sends each step after the reply to the previous one."""

    async def ask(stub: SearchStub) -> AsyncIterator[Any]:
        turn = asyncio.Semaphore(1)

        async def one_at_a_time() -> AsyncIterator[Refinement]:
            for step in steps:
                await turn.acquire()
                yield step

        async for refined in stub.refine(one_at_a_time()):
            yield refined
            turn.release()

    def problem(replies: Sequence[Any]) -> str:
        return "" if len(replies) == len(steps) else f"refine answered {len(replies)} of {len(steps)} steps"

    return Question(_METHODS["refine"], steps, ask, problem)
