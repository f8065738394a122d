"""The client for synchronous code, against a server whose loop runs in a thread of its own."""

from __future__ import annotations

import asyncio
import contextvars
import os
import queue
import sqlite3
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw._core.runtime.thread_calls import ThreadCall
from tests.resources import track

ROOT = Path(__file__).parents[1]


class Empty(rpcfw.ServiceError):
    shelf: int


@rpcfw.service("tests.Shelf")
class Shelf:
    def __init__(self) -> None:
        self.made = 0
        self.closed = threading.Event()
        self.waiting = threading.Event()
        self.cancelled = threading.Event()

    async def add(self, left: int, right: int = 1) -> int:
        return left + right

    @rpcfw.method(raises=[Empty])
    async def take(self, shelf: int) -> str:
        raise Empty(shelf)

    async def count(self, upto: int) -> AsyncIterator[int]:
        try:
            for number in range(upto):
                self.made = number + 1
                yield number
        finally:
            self.closed.set()

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def first(self, numbers: AsyncIterator[int]) -> int:
        return await anext(numbers)

    async def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number * 2

    async def who(self) -> str:
        rpcfw.set_reply_metadata({"shelf": "left"})
        return str(rpcfw.current_call().metadata.get("user", ""))

    async def wait(self) -> None:
        self.waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()


@pytest.fixture
def shelf() -> Shelf:
    return Shelf()


@pytest.fixture
def endpoint(shelf: Shelf) -> Iterator[str]:
    ready = threading.Event()
    found: dict[str, Any] = {}

    async def serve() -> None:
        stop = asyncio.Event()
        async with rpcfw.serve(shelf) as server:
            found.update(loop=asyncio.get_running_loop(), stop=stop, endpoint=str(server.endpoint))
            ready.set()
            await stop.wait()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert ready.wait(30)
    yield found["endpoint"]
    found["loop"].call_soon_threadsafe(found["stop"].set)
    thread.join(30)
    assert not thread.is_alive()


@pytest.fixture
def client(endpoint: str) -> Iterator[rpcfw.BlockingClient]:
    with rpcfw.blocking.connect(endpoint) as client:
        yield client


def test_a_call_returns_its_result(client: rpcfw.BlockingClient) -> None:
    stub = client.stub(Shelf)
    assert stub.add(1, right=5) == 6
    assert stub.add(1) == 2


def test_declared_errors_arrive_as_themselves(client: rpcfw.BlockingClient) -> None:
    with pytest.raises(Empty) as caught:
        client.stub(Shelf).take(3)
    assert caught.value.shelf == 3


def test_all_kinds_of_streams_work_with_plain_iterables(client: rpcfw.BlockingClient) -> None:
    stub = client.stub(Shelf)
    assert list(stub.count(5000)) == list(range(5000))
    assert stub.total(range(300)) == sum(range(300))
    assert list(stub.double(range(300))) == [2 * number for number in range(300)]


def test_an_error_in_the_callers_own_stream_reaches_the_caller(client: rpcfw.BlockingClient) -> None:
    def broken() -> Iterator[int]:
        yield 1
        raise LookupError("no more")

    with pytest.raises(LookupError, match="no more"):
        client.stub(Shelf).total(broken())


def test_a_stream_left_early_is_closed_on_the_server_too(client: rpcfw.BlockingClient, shelf: Shelf) -> None:
    stream = client.stub(Shelf).count(10**9)
    assert [next(stream), next(stream)] == [0, 1]
    stream.close()
    assert shelf.closed.wait(30)


def test_a_slow_reader_stops_the_producer(client: rpcfw.BlockingClient, shelf: Shelf) -> None:
    stream = client.stub(Shelf).count(10**9)
    next(stream)
    seen = -1
    while seen != shelf.made:  # until the producer stalls
        seen = shelf.made
        client.stub(Shelf).add(1)
    assert shelf.made < 100_000
    stream.close()


def test_metadata_travels_both_ways(client: rpcfw.BlockingClient) -> None:
    received: dict[str, str | bytes] = {}
    stub = client.stub(Shelf).with_options(metadata={"user": "ada"}, reply_metadata=received)
    assert stub.who() == "ada"
    assert received == {"shelf": "left"}


def test_many_threads_share_one_client(client: rpcfw.BlockingClient) -> None:
    stub = client.stub(Shelf)
    with ThreadPoolExecutor(16) as pool:
        assert list(pool.map(stub.add, range(500))) == [number + 1 for number in range(500)]


def test_closing_fails_calls_in_progress(endpoint: str, shelf: Shelf) -> None:
    client = rpcfw.blocking.connect(endpoint)
    stub = client.stub(Shelf)
    assert stub.add(1) == 2
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(stub.with_options(timeout_s=60).wait)
        assert shelf.waiting.wait(30)
        client.close()
        with pytest.raises(rpcfw.RpcError) as caught:
            waiting.result(10)
    assert caught.value.code is rpcfw.Code.UNAVAILABLE
    assert shelf.cancelled.wait(30)
    with pytest.raises(rpcfw.RpcError, match="this client is closed"):
        stub.add(1)


class Stdin:
    """Gives one line, and none for a long time."""

    def __init__(self) -> None:
        self.asked, self.typed, self.read = threading.Event(), threading.Event(), 0

    def __iter__(self) -> Iterator[int]:
        return self

    def __next__(self) -> int:
        self.read += 1
        if self.read > 1:
            self.asked.set()
            self.typed.wait(30)
        return self.read


def test_closing_does_not_wait_for_an_iterable_that_blocks(endpoint: str) -> None:
    started = track(threading.enumerate)
    client = rpcfw.blocking.connect(endpoint)
    stdin = Stdin()
    with ThreadPoolExecutor(1) as pool:
        total = pool.submit(client.stub(Shelf).total, stdin)
        assert stdin.asked.wait(30)
        (reader,) = [thread for thread in started() if thread.name == "rpcfw-items"]
        assert reader.daemon  # so neither does the end of the process
        closing = threading.Thread(target=client.close)
        closing.start()
        closing.join(30)
        try:
            assert not closing.is_alive()
            with pytest.raises(rpcfw.RpcError) as caught:
                total.result(10)
            assert caught.value.code is rpcfw.Code.UNAVAILABLE
        finally:
            stdin.typed.set()
            closing.join(30)
            reader.join(30)
    assert not reader.is_alive()


def test_an_iterable_is_read_no_further_than_the_call_needs(client: rpcfw.BlockingClient) -> None:
    started = track(threading.enumerate)
    stdin = Stdin()
    assert client.stub(Shelf).first(stdin) == 1
    readers = [thread for thread in started() if thread.name == "rpcfw-items"]
    stdin.typed.set()
    for reader in readers:
        reader.join(30)
        assert not reader.is_alive()
    assert stdin.read <= 2


def test_closing_during_the_start_of_a_call_does_not_leave_it_waiting(endpoint: str) -> None:
    client = rpcfw.blocking.connect(endpoint)
    client.stub(Shelf).add(1)
    starting, go_on = threading.Event(), threading.Event()

    async def never() -> None:
        await asyncio.Event().wait()

    def make() -> Coroutine[Any, Any, None]:
        starting.set()
        go_on.wait(30)
        return never()

    with ThreadPoolExecutor(2) as pool:
        running = pool.submit(client.run, make)
        assert starting.wait(30)
        closing = pool.submit(client.close)
        with pytest.raises(TimeoutError):
            closing.result(0.05)  # it waits until the call has begun, however long that takes
        go_on.set()
        closing.result(10)
        with pytest.raises(rpcfw.RpcError, match="this client was closed") as caught:
            running.result(10)
    assert (caught.value.code, caught.value.executed) == (rpcfw.Code.UNAVAILABLE, None)


def test_a_stream_whose_client_is_closed_ends_with_an_error(endpoint: str) -> None:
    client = rpcfw.blocking.connect(endpoint)
    stream = client.stub(Shelf).count(10**9)
    assert next(stream) == 0
    client.close()
    with pytest.raises(rpcfw.RpcError) as caught:
        list(stream)
    assert caught.value.code is rpcfw.Code.UNAVAILABLE


def test_closing_a_client_on_its_own_loop_reports_the_deadlock(
    client: rpcfw.BlockingClient,
) -> None:
    async def close() -> None:
        client.close()

    with pytest.raises(rpcfw.RpcError, match="would deadlock"):
        client.run(close)
    assert client.stub(Shelf).add(1) == 2


def test_an_interrupted_wait_cancels_the_call(client: rpcfw.BlockingClient, shelf: Shelf) -> None:
    async def call_and_be_interrupted() -> None:
        task = asyncio.ensure_future(client.client.stub(Shelf).wait())
        await asyncio.to_thread(shelf.waiting.wait, 10)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    client.run(call_and_be_interrupted)
    assert shelf.cancelled.wait(30)


def test_a_coroutine_that_is_cancelled_on_the_loop_raises_in_its_caller(client):
    async def cancel_itself():
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    with pytest.raises(CancelledError):
        client.run(cancel_itself)


def test_a_coroutine_runs_in_a_copy_of_its_callers_context(client):
    user = contextvars.ContextVar("user")

    async def replace_user():
        return user.set("bob").old_value

    user.set("ada")
    assert client.run(replace_user) == "ada"
    assert user.get() == "ada"


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_call_does_not_overtake_an_earlier_start_or_cancellation(client, monkeypatch, is_cancelled):
    async def note(name):
        order.append(name)

    async def note_cancellation():
        try:
            await asyncio.Event().wait()
        finally:
            order.append("first")

    def block_loop():
        is_blocked.set()
        is_scheduled.wait(30)

    def unblock_and_wait(future):
        is_scheduled.set()
        return future.result()

    order = []
    is_blocked, is_scheduled = threading.Event(), threading.Event()
    if is_cancelled:
        waiting = client.start(note_cancellation)
        client.run(lambda: asyncio.sleep(0))
    monkeypatch.setattr(client._loop_thread, "wait", unblock_and_wait)
    client.loop().call_soon_threadsafe(block_loop)
    assert is_blocked.wait(30)
    if is_cancelled:
        waiting.cancel()
    else:
        client.start(lambda: note("first"))
    client.run(lambda: note("second"))
    assert order == ["first", "second"]


def test_a_task_factory_creates_the_task_of_a_call(client):
    def create_task(loop, coroutine, **options):
        created.append(asyncio.Task(coroutine, loop=loop, **options))
        return created[-1]

    async def own_task():
        return asyncio.current_task()

    created = []
    client.loop().set_task_factory(create_task)
    assert client.run(own_task) in created


def test_calling_a_client_on_its_own_loop_reports_the_deadlock(client: rpcfw.BlockingClient) -> None:
    async def call() -> None:
        client.stub(Shelf).add(1)

    with pytest.raises(rpcfw.RpcError, match="would deadlock"):
        client.run(call)


def test_a_client_raises_after_a_fork_instead_of_hanging(client: rpcfw.BlockingClient) -> None:
    client.stub(Shelf).add(1)
    client._loop_thread._pid = os.getpid() + 1  # simulate a forked child
    try:
        with pytest.raises(rpcfw.RpcError, match="used before a fork"):
            client.stub(Shelf).add(1)
    finally:
        client._loop_thread._pid = os.getpid()


@pytest.mark.time_limit(10)
def test_a_client_raises_after_a_fork_even_if_another_thread_was_using_it(endpoint: str) -> None:
    client = rpcfw.blocking.connect(endpoint)
    stub = client.stub(Shelf)
    stub.add(1)
    with client._loop_thread._lock:  # as if held by a thread that does not exist in the child
        client._loop_thread._pid = os.getpid() + 1
        with pytest.raises(rpcfw.RpcError, match="used before a fork"):
            stub.add(1)
        with pytest.raises(rpcfw.RpcError, match="used before a fork"):
            list(stub.count(1))
        client.close()
        client._loop_thread._pid = os.getpid()
    client.close()


FORKING = """
import os, sys
import rpcfw.blocking
from tests.test_blocking import Shelf
client = rpcfw.blocking.connect(sys.argv[1])
stub = client.stub(Shelf)
child = os.fork()
assert stub.add(1) == 2
client.close()
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.slow
def test_a_client_that_was_not_used_before_a_fork_works_on_both_sides(endpoint: str) -> None:
    subprocess.run([sys.executable, "-c", FORKING, endpoint], check=True, timeout=50, cwd=ROOT)


def test_a_client_that_is_dropped_warns_and_ends_its_thread(endpoint: str) -> None:
    clients = [rpcfw.blocking.connect(endpoint)]
    assert clients[0].stub(Shelf).add(1) == 2
    thread = clients[0]._loop_thread._thread
    assert thread is not None
    with pytest.warns(ResourceWarning, match="unclosed <BlockingClient of tcp://"):
        clients.clear()
    thread.join(30)
    assert not thread.is_alive()


# ---------------------------------------------------------------------------------------------- whose thread reads


def test_a_generator_is_read_in_the_thread_of_its_caller(client: rpcfw.BlockingClient) -> None:
    readers: set[int] = set()

    def numbers() -> Iterator[int]:
        for number in range(3):
            readers.add(threading.get_ident())
            yield number

    assert client.stub(Shelf).total(numbers()) == 3
    assert readers == {threading.get_ident()}


def test_a_cursor_of_a_database_may_be_uploaded(client: rpcfw.BlockingClient) -> None:
    database = sqlite3.connect(":memory:")
    try:
        database.execute("create table numbers (number)")
        database.executemany("insert into numbers values (?)", [(1,), (2,), (3,)])
        rows = database.execute("select number from numbers")
        assert client.stub(Shelf).total(number for (number,) in rows) == 6
    finally:
        database.close()


def test_an_interrupt_in_the_callers_generator_ends_the_call(client: rpcfw.BlockingClient) -> None:
    def interrupted() -> Iterator[int]:
        yield 1
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.stub(Shelf).total(interrupted())
    assert client.stub(Shelf).total([1, 2]) == 3


def test_an_interrupted_upload_is_cancelled_only_once(monkeypatch):
    is_waiting, tasks = threading.Event(), []

    async def hang(call):
        tasks.append(asyncio.current_task())
        try:
            assert [item async for item in call.arguments[0]] == [1]
            is_waiting.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.Event().wait()  # a second cancellation would abort this cleanup

    def interrupt(_):
        monkeypatch.undo()
        is_waiting.wait()
        raise KeyboardInterrupt

    with rpcfw.blocking.connect("mem://unused", middleware=[lambda _: hang]) as client:
        monkeypatch.setattr(ThreadCall, "result", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.stub(Shelf).total([1])
        assert tasks[0].cancelling() == 1


def test_a_stream_both_ways_may_answer_itself(client: rpcfw.BlockingClient) -> None:
    asked: queue.SimpleQueue[int | None] = queue.SimpleQueue()
    asked.put(1)
    for answer in client.stub(Shelf).double(iter(asked.get, None)):
        asked.put(answer if answer < 100 else None)
    assert answer == 128


def test_a_keyword_only_argument_cannot_be_passed_by_position(client):
    @rpcfw.service("tests.Shelf")
    class Strict:
        async def add(self, left: int, *, right: int) -> int: ...

    with pytest.raises(TypeError, match="takes 1 positional"):
        client.stub(Strict).add(1, 2)


def test_unknown_arguments_are_reported_by_name(client: rpcfw.BlockingClient) -> None:
    with pytest.raises(TypeError, match="has no parameter 'rihgt'"):
        client.stub(Shelf).add(1, rihgt=2)


# ---------------------------------------------------------------------------------------------- interpreter exit

EXITING = """
import asyncio, io, os, sys, threading
import rpcfw.blocking
from tests.test_blocking import Shelf

client = rpcfw.blocking.connect(sys.argv[1])
shelf = client.stub(Shelf)
assert shelf.add(1) == 2

def report(action):
    try:
        action()
    except rpcfw.RpcError as error:
        print(error.code.name, error.executed, flush=True)

def finish_with(action):
    try:
        yield
    finally:
        report(action)

def read_stdin():
    def numbers():
        yield 1
        reading.set()
        yield from map(int, sys.stdin.buffer)

    reading, items = threading.Event(), shelf.double(numbers())
    print(next(items))
    reading.wait()
    shelf.add(1)  # lets the other thread run

def keep(value):  # the interpreter does not finalize what a daemon thread refers to
    timer = threading.Timer(3600, id, [value])
    timer.daemon = True
    timer.start()
    return value

def received(items):
    next(items)
    while not items.gi_frame.f_locals["pipe"]._ended:
        shelf.add(1)
    return items

def unfinished():
    call = client.start(keep(asyncio.Event()).wait)
    shelf.add(1)  # the client's thread has then released the future's lock
    return call

def in_child(action):
    if not os.fork():
        report(action)
        os._exit(0)
    os.wait()
    client.close()

def keep_locked(items):  # as when the client's thread stops while it adds an item
    next(items)
    thread = threading.Thread(target=keep(items.gi_frame.f_locals["pipe"])._news.acquire, args=[False])
    thread.start()
    thread.join()
"""
REJECTED, INTERRUPTED = "FAILED_PRECONDITION False\n", "FAILED_PRECONDITION None\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "output"),
    [
        pytest.param("next(left := finish_with(client.close))", "", id="close"),
        pytest.param("next(left := finish_with(lambda: shelf.add(1)))", REJECTED, id="call"),
        pytest.param("next(left := finish_with(lambda: shelf.total([1])))", REJECTED, id="upload"),
        pytest.param("next(left := finish_with(lambda: next(shelf.count(1))))", REJECTED, id="new stream"),
        pytest.param(
            "next(items := keep(shelf.count(10**9))); next(left := finish_with(lambda: list(items)))",
            INTERRUPTED,
            id="open stream",
        ),
        pytest.param(
            "items = keep(received(shelf.count(3))); next(left := finish_with(lambda: print(*items)))",
            "1 2\n",
            id="received stream",
        ),
        pytest.param(
            "next(items := shelf.count(10**9)); in_child(lambda: list(items))",
            INTERRUPTED,
            id="forked stream",
        ),
        pytest.param(
            "rpcfw.blocking.os = rpcfw.blocking.sys = None; keep(client); next(left := finish_with(client.close))",
            "",
            id="cleared module",
        ),
        pytest.param(
            "call = unfinished(); in_child(lambda: client.result(call))",
            INTERRUPTED,
            id="forked result",
        ),
        pytest.param(
            "call = unfinished(); next(left := finish_with(lambda: client.result(call)))",
            INTERRUPTED,
            id="result",
        ),
        pytest.param("keep_locked(items := shelf.count(10**9))", "", id="dropped stream"),
        pytest.param("read_stdin(); client.close()", "2\n", id="reading stdin"),
        pytest.param(
            "sys.stdin = io.TextIOWrapper(sys.stdin.buffer); read_stdin(); client.close()",
            "2\n",
            id="rewrapped stdin",
        ),
    ],
)
def test_a_script_exits_while_its_client_is_in_use(endpoint, ending, output):
    command = [
        sys.executable,
        "-Wignore::DeprecationWarning",
        "-c",
        f"{EXITING}\n{ending}\nsys.exit(4)",
        endpoint,
    ]
    silent, writer = os.pipe()
    with open(silent) as stdin, open(writer, "w"):
        done = subprocess.run(
            command, stdin=stdin, capture_output=True, text=True, timeout=50, cwd=ROOT, check=False
        )
    assert (done.returncode, done.stdout, done.stderr) == (4, output, "")


def test_a_client_recovers_if_its_thread_fails_to_start(endpoint, monkeypatch):
    def fail(thread):
        raise RuntimeError("can't start new thread")

    with rpcfw.blocking.connect(endpoint) as client:
        with monkeypatch.context() as patched, pytest.raises(RuntimeError, match="new thread"):
            patched.setattr(threading.Thread, "start", fail)
            client.stub(Shelf).add(1)
        assert client.stub(Shelf).add(1) == 2
