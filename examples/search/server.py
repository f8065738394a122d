"""The search service, implemented on the generated skeleton, and its server process.

    python -m examples.search.server --registry zeroconf:// --node a
    rpcfw run examples.search.server:make --register zeroconf://

A server builds its index, starts listening and only then registers, so it receives no calls before it is ready.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import os
import platform
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import rpcfw
from examples.search.contract import (
    Action,
    BadQuery,
    Count,
    Document,
    Hit,
    RankedFile,
    Refined,
    Refinement,
    Status,
    Uploaded,
)
from examples.search.corpus import python_files, read_source, stdlib_root
from examples.search.index import Index, Match
from examples.search.query import Query, QueryError
from examples.search.stubs import SearchSkeleton
from examples.search.trouble import Trouble
from rpcfw.telemetry import Statistics

BEST_FILES = 5
FILES_PER_LINE = 100
LIMITS = rpcfw.Limits(min_ping_interval_s=0.5)
"""The demo's client pings about once a second. Jitter would eventually exceed the default ping limit."""


@dataclasses.dataclass(frozen=True, slots=True)
class ServerOptions:
    """The server's command-line options.

    Attributes:
        listen: the address to listen on. Port 0 selects a free port.
        node: the server's name. It is sent with each reply and registered as the label ``node``.
        registry: URL of the registry, or None to skip registration.
        weight: the server's load balancing weight.
        max_files: maximum number of files to index, or None to index all of them.
        index_file: optional path of a shared index file. The first server creates it.
        attached: whether to read `Behaviour` values from stdin and exit when stdin closes.
        statistics_token: the token that `rpcfw console` must send, or None to disable statistics.
    """

    listen: rpcfw.Endpoint
    node: str = "search"
    registry: str | None = None
    weight: int | None = None
    max_files: int | None = None
    index_file: Path | None = None
    attached: bool = False
    statistics_token: str | None = None


class SearchServer(SearchSkeleton):
    """Serves searches from one index. Each reply carries the server's name in the ``node`` metadata."""

    def __init__(self, index: Index, node: str) -> None:
        self._index = index
        self._node = node

    async def count(self, query: str) -> Count:
        self._sign()
        return count_of(self._index.search(parse(query)))

    async def find(self, query: str, limit: int = 100) -> AsyncIterator[Hit]:
        self._sign()
        left = limit
        for match in self._index.search(parse(query)):
            for line in match.lines():
                if left <= 0:
                    return
                left -= 1
                yield Hit(match.document.path, line.number, line.text, match.score)
            await asyncio.sleep(0)  # let other calls run between files

    async def upload(self, documents: AsyncIterator[Document]) -> Uploaded:
        self._sign()
        count = size_bytes = words = 0
        async for document in documents:
            added = self._index.add(document.path, document.text)
            count += 1
            size_bytes += added.size_bytes
            words += added.words
            await asyncio.sleep(0)  # let other calls run even if all documents are already buffered
        return Uploaded(count, size_bytes, words)

    async def refine(self, steps: AsyncIterator[Refinement]) -> AsyncIterator[Refined]:
        self._sign()
        query = Query()
        async for step in steps:
            terms = parse(step.term)
            query = query.adding(terms) if step.action is Action.ADD else query.removing(terms)
            matches = self._index.search(query)
            best = [RankedFile(match.document.path, match.score) for match in matches[:BEST_FILES]]
            yield Refined(str(query), count_of(matches), best)

    async def status(self) -> Status:
        self._sign()
        index = self._index
        return Status(
            self._node, os.getpid(), platform.python_version(), index.documents, index.size_bytes, index.words
        )

    def _sign(self) -> None:
        rpcfw.set_reply_metadata({"node": self._node})


def parse(text: str) -> Query:
    """Parse a query, converting `QueryError` to the service's declared `BadQuery` error."""
    try:
        return Query.parse(text)
    except QueryError as error:
        raise BadQuery(text, str(error)) from error


def count_of(matches: list[Match]) -> Count:
    """Count the matching files and the occurrences of the terms in them."""
    return Count(len(matches), sum(match.occurrences for match in matches))


async def make(node: str = "search", max_files: int | None = None) -> SearchServer:
    """Create a service that searches the standard library. Indexing progress is printed to stderr."""
    return SearchServer(await index_stdlib(max_files), node)


async def index_stdlib(max_files: int | None) -> Index:
    """Index the source of the standard library, printing progress to stderr."""
    root = stdlib_root()
    files = python_files(root)[:max_files]
    index = Index()
    for done, file in enumerate(files, 1):
        index.add(file.relative_to(root).as_posix(), read_source(file))
        if done % FILES_PER_LINE == 0 or done == len(files):
            print(f"indexed {done} of {len(files)} files", file=sys.stderr, flush=True)
        await asyncio.sleep(0)  # allow Ctrl-C between files
    return index


async def shared_index(file: Path, max_files: int | None) -> Index:
    """Load the index from `file`, or build and save it if the file does not exist."""
    index = kept_index(file)
    if index is None:
        index = await index_stdlib(max_files)
        keep_index(file, index)
    return index


def kept_index(file: Path) -> Index | None:
    """Load the index saved by `keep_index`, or return None if there is none."""
    return Index.load(file.read_bytes()) if file.exists() else None


def keep_index(file: Path, index: Index) -> None:
    """Save an index atomically so that other servers can load it."""
    unfinished = file.with_suffix(f".{os.getpid()}")
    unfinished.write_bytes(index.dump())
    unfinished.replace(file)


async def serve(options: ServerOptions, trouble: Trouble) -> None:
    """Index, listen and register, then serve until cancelled. On cancellation, deregister and drain the calls."""
    if options.index_file is not None:
        index = await shared_index(options.index_file, options.max_files)
    else:
        index = await index_stdlib(options.max_files)
    implementation = SearchServer(index, options.node)
    observers = [] if options.statistics_token is None else [Statistics(options.statistics_token)]
    async with (
        rpcfw.serve(
            implementation, listen=options.listen, middleware=[trouble], limits=LIMITS, observers=observers
        ) as server,
        contextlib.AsyncExitStack() as registered,
    ):
        if options.registry is not None:
            membership = rpcfw.register(
                server, options.registry, weight=options.weight, labels={"node": options.node}
            )
            await registered.enter_async_context(membership)
        print(f"serving at {server.endpoint} (node {options.node}, pid {os.getpid()})", flush=True)
        await server.wait_closed()


async def serve_until_told_to_stop(options: ServerOptions) -> None:
    """Serve until SIGTERM or SIGINT. A second signal also cancels the calls in progress."""
    trouble = Trouble()
    serving = asyncio.ensure_future(serve(options, trouble))
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, serving.cancel)
    if options.attached:
        lines = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        following = asyncio.ensure_future(trouble.follow(lines))
        following.add_done_callback(lambda _: serving.cancel())
    with contextlib.suppress(asyncio.CancelledError):
        await serving


def main() -> None:
    """Parse the command line and run the server."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.search.server",
        description="Run a search server.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument(
        "--listen",
        default="tcp://127.0.0.1:0",
        metavar="URL",
        help="address to listen on; port 0 selects a free port",
    )
    parser.add_argument("--node", default="search", metavar="NAME", help="server name, sent with each reply")
    parser.add_argument("--registry", metavar="URL", help="registry to register with, such as zeroconf://")
    parser.add_argument("--weight", type=int, metavar="N", help="load balancing weight")
    parser.add_argument(
        "--files", type=int, metavar="N", help="index only the first N files, for a faster start"
    )
    parser.add_argument(
        "--index",
        type=Path,
        metavar="FILE",
        help="load the index from this file, or create it if it is missing",
    )
    parser.add_argument(
        "--attached", action="store_true", help="read behaviour changes from stdin and exit when it closes"
    )
    parser.add_argument(
        "--statistics-token-file", type=Path, metavar="FILE", help="provide statistics to rpcfw console"
    )
    given = parser.parse_args()
    try:
        listen = rpcfw.Endpoint.parse(given.listen)
        token = given.statistics_token_file and given.statistics_token_file.read_text()
    except (OSError, ValueError) as error:
        parser.error(str(error))
    options = ServerOptions(
        listen, given.node, given.registry, given.weight, given.files, given.index, given.attached, token
    )
    try:
        asyncio.run(serve_until_told_to_stop(options))
    except (OSError, ImportError, ValueError) as error:
        parser.exit(1, f"{error}\n")


if __name__ == "__main__":
    main()
