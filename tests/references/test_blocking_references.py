"""References and callbacks with the blocking client."""

import contextlib
import dataclasses
import queue
import threading
from collections.abc import AsyncIterator
from typing import Protocol

import pytest

import rpcfw
from rpcfw import Ref

TIMEOUT_S = 30


@rpcfw.service
class Page(rpcfw.Remote, Protocol):
    async def title(self) -> str: ...
    async def header(self, name: str) -> str: ...
    def doubled(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]: ...


@rpcfw.service
class Reader(Protocol):
    async def read(self, page: Ref[Page], depth: int) -> str: ...


@dataclasses.dataclass
class Chapter:
    pages: list[Ref[Page]]


class Sheet(Page):
    def __init__(self, name, released):
        self.name, self.released = name, released

    async def title(self):
        return self.name

    async def header(self, name):
        return rpcfw.current_call().metadata[name]

    async def doubled(self, numbers):
        async for number in numbers:
            yield 2 * number

    @rpcfw.on_release
    async def close(self):
        self.released.put(self.name)


@rpcfw.service
class Book:
    def __init__(self):
        self.released = queue.SimpleQueue()

    async def open(self, name: str) -> Ref[Page]:
        return Sheet(name, self.released)

    async def chapter(self, name: str) -> Chapter:
        sheet = Sheet(name, self.released)
        return Chapter([sheet, sheet, Sheet("other", self.released)])

    async def pages(self, names: list[str]) -> AsyncIterator[Ref[Page]]:
        for name in names:
            yield Sheet(name, self.released)

    async def owns(self, page: Ref[Page]) -> bool:
        return isinstance(page, Sheet)

    async def echo(self, page: Ref[Page]) -> Ref[Page]:
        return page

    async def lend(self, reader: Ref[Reader], depth: int) -> str:
        return await reader.read(Sheet(str(depth), self.released), depth)

    async def quote(self, page: Ref[Page]) -> tuple[str, list[int]]:
        async def numbers():
            for number in range(3):
                yield number

        return await page.title(), [number async for number in page.doubled(numbers())]


class NestedReader:
    def __init__(self, book):
        self.book, self.threads = book, set()

    def read(self, page, depth):
        self.threads.add(threading.current_thread().name)
        return page.title() + (self.book.lend(self, depth - 1) if depth else "")


@contextlib.contextmanager
def serving(book):
    """Run a server in another thread, on the event loop of a client that makes no calls."""
    with rpcfw.blocking.connect("tcp://127.0.0.1:1") as runner:
        server = rpcfw.serve(book)
        runner.run(server.start)
        try:
            yield server.endpoint
        finally:
            runner.run(server.close)


@pytest.fixture
def served():
    return Book()


@pytest.fixture
def endpoint(served):
    with serving(served) as endpoint:
        yield endpoint


@pytest.fixture
def book(endpoint):
    with rpcfw.blocking.connect(endpoint) as client:
        yield client.stub(Book)


def test_reference_has_blocking_methods_and_options(book):
    page = book.open("a")
    assert page.title() == "a"
    assert list(page.doubled([1, 2])) == [2, 4]
    assert rpcfw.with_options(page, metadata={"font": "serif"}).header("font") == "serif"
    assert [each.title() for each in book.pages(["b", "c"])] == ["b", "c"]


def test_with_block_releases_the_reference(book, served):
    with book.open("a") as page:
        assert page.title() == "a"
    assert served.released.get(timeout=TIMEOUT_S) == "a"
    with pytest.raises(rpcfw.ReferenceLost, match="released"):
        page.title()


def test_release_and_garbage_collection_release_the_reference(book, served):
    first, second = book.open("a"), book.open("b")
    rpcfw.release(first)
    assert served.released.get(timeout=TIMEOUT_S) == "a"
    del second
    assert served.released.get(timeout=TIMEOUT_S) == "b"


def test_reference_is_released_if_the_loop_runs_before_its_finalizer_returns(book, served):
    page = book.open("a")
    page.__rpcfw_handle__.__del__()
    assert served.released.get(timeout=TIMEOUT_S) == "a"


def test_reference_cannot_be_pickled(book):
    with pytest.raises(TypeError, match="only works in the process that received it"):
        book.open("a").__reduce_ex__(5)


def test_references_in_a_message_are_equal_if_their_objects_are_the_same(book):
    first, again, other = book.chapter("a").pages
    assert first.title() == "a"
    assert first == again == first.with_options(timeout_s=5)
    assert first != other
    assert len({first, again, other}) == 2


def test_reference_arrives_at_its_owner_as_the_object(book):
    assert book.owns(book.open("a")) is True


def test_reference_can_be_passed_on_through_another_client(book):
    page = book.open("a")
    with serving(Book()) as other, rpcfw.blocking.connect(other) as client:
        third = client.stub(Book)
        assert third.quote(page) == ("a", [0, 2, 4])
        assert third.echo(page) is page


@rpcfw.service
class Library:
    """Passes the proxies of its server's event loop on through a blocking client."""

    def __init__(self, book):
        self.book = book

    def quote(self, page: Ref[Page]) -> tuple[str, list[int]]:
        return self.book.quote(page)


def test_sync_method_can_pass_a_reference_on_through_a_blocking_client(book):
    released = queue.SimpleQueue()
    with rpcfw.blocking.serve(Library(book)) as server, rpcfw.blocking.connect(server.endpoint) as client:
        assert client.stub(Library).quote(Sheet("a", released)) == ("a", [0, 2, 4])
        assert released.get(timeout=TIMEOUT_S) == "a"


def test_reference_is_lost_when_the_client_closes(endpoint):
    with rpcfw.blocking.connect(endpoint) as client:
        page = client.stub(Book).open("a")
    with pytest.raises(rpcfw.ReferenceLost):
        page.title()
    with pytest.raises(rpcfw.ReferenceLost):
        list(page.doubled([1]))


def test_sync_callback_can_call_the_server_again(book):
    reader = NestedReader(book)
    assert book.lend(reader, 3) == "3210"
    assert "rpcfw-client" not in reader.threads


def test_callback_middleware_wraps_callbacks(endpoint):
    def bracket(handler):
        async def handle(call):
            return f"[{await handler(call)}]"

        return handle

    with rpcfw.blocking.connect(endpoint, callback_middleware=[bracket]) as client:
        book = client.stub(Book)
        assert book.lend(NestedReader(book), 1) == "[1[0]]"
