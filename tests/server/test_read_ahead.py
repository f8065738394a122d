"""Sync streams run ahead of their consumers, but no further than async ones, and their items do not change."""

import asyncio
import contextvars
import dataclasses
import itertools
import math
import queue
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

import msgspec
import pydantic
import pytest

import rpcfw
import rpcfw.blocking
import rpcfw.testing
from rpcfw import Code, RpcError
from rpcfw._core import items as core
from rpcfw._core.items import END, EncodedItem, Items, ReadAhead, send_credit
from rpcfw._core.uploads import LoopBridge, _Upload
from rpcfw.testing.memory import in_memory
from tests.support.harness import until

COUNT = 2000
WAIT_S = 30
unit = contextvars.ContextVar("unit", default="none")


@dataclasses.dataclass
class Row:
    number: int
    text: str = ""


class Length(pydantic.BaseModel):
    text: Annotated[str, pydantic.PlainSerializer(lambda text: f"{text} {unit.get()}", return_type=str)]


def reused_rows(count, text=""):
    row = Row(0, text)
    for row.number in range(count):
        yield row


@rpcfw.service
class Rows:
    def __init__(self, make=lambda: reused_rows(COUNT)):
        self.make = make
        self.received = []

    @rpcfw.in_thread
    def download(self) -> Iterator[Row]:
        yield from self.make()

    async def download_async(self) -> AsyncIterator[Row]:
        for row in self.make():
            yield row

    def upload(self, rows: Iterator[Row]) -> None:
        for row in rows:
            self.received.append(row.number)

    @rpcfw.in_thread
    def echo(self, rows: Iterator[Row]) -> Iterator[Row]:
        yield from rows

    def measure(self, lengths: Iterator[Length]) -> list[str]:
        return [length.text for length in lengths]


@pytest.fixture(autouse=True)
def no_slow_items(monkeypatch):
    """Keep a busy machine from pausing the threads."""
    monkeypatch.setattr(core, "_SLOW_ITEM_S", math.inf)


@pytest.fixture
def handovers(monkeypatch):
    """Record each time that an event loop starts a thread's read, or a thread waits for an event loop's."""
    noted = []
    create, wait = ReadAhead.__init__, LoopBridge.wait

    def noting(function):
        return lambda *arguments: noted.append(None) or function(*arguments)

    monkeypatch.setattr(ReadAhead, "__init__", lambda self, read, run: create(self, read, noting(run)))
    monkeypatch.setattr(LoopBridge, "wait", noting(wait))
    return noted


@pytest.fixture
def rows():
    return Rows()


@pytest.fixture
def endpoint(rows):
    with rpcfw.blocking.serve(rows) as server:
        yield server.endpoint


@pytest.fixture
def stub(endpoint):
    with rpcfw.blocking.connect(endpoint) as client:
        yield client.stub(Rows)


async def first_items(items, count):
    async with rpcfw.aclosing(items):
        for _ in range(count):
            yield await anext(items)


@pytest.mark.parametrize("direction", ["download", "upload", "echo"])
def test_items_change_threads_in_groups_and_arrive_as_they_were_yielded(direction, rows, stub, handovers):
    arguments = [] if direction == "download" else [reused_rows(COUNT)]
    reply = getattr(stub, direction)(*arguments)
    numbers = rows.received if reply is None else [row.number for row in reply]
    assert numbers == [*range(COUNT)]
    assert len(handovers) < COUNT / 4


def test_an_uploaded_generator_is_only_read_in_the_calling_thread(rows, stub):
    stub.upload(Row(threading.get_ident()) for _ in range(COUNT))
    assert rows.received == [threading.get_ident()] * COUNT


def test_the_serializers_of_an_upload_see_the_context_of_their_call(endpoint):
    def with_unit(handler):
        async def handle(call):
            unit.set("cm")
            return await handler(call)

        return handle

    with rpcfw.blocking.connect(endpoint, middleware=[with_unit]) as client:
        assert client.stub(Rows).measure([Length(text="1")] * 3) == ["1 cm"] * 3


def test_an_invalid_item_stops_an_upload(stub):
    source = iter([Row(0), Row(1), Row(2), Row(object()), Row(3)])
    with pytest.raises(RpcError) as caught:
        stub.upload(source)
    assert caught.value.code is Code.INVALID_ARGUMENT
    assert [*source] == [Row(3)]


def test_each_input_may_depend_on_the_last_output(stub):
    inputs = queue.SimpleQueue()
    inputs.put(Row(0))
    for row in stub.echo(iter(lambda: inputs.get(timeout=WAIT_S), None)):
        inputs.put(Row(row.number + 1) if row.number < 20 else None)
    assert row.number == 20


@pytest.mark.parametrize("error", [ValueError, SystemExit])
async def test_an_error_follows_the_items_that_were_read_ahead(error):
    def fail():
        yield from reused_rows(100)
        raise error

    async with in_memory(Rows(fail)) as client:
        items = client.stub(Rows).download()
        assert [(await anext(items)).number for _ in range(100)] == [*range(100)]
        with pytest.raises(RpcError, match=error.__name__):
            await anext(items)


async def test_a_generator_does_not_run_ahead_of_a_middleware_that_reads_its_items():
    source = reused_rows(COUNT)

    def three_items(handler):
        async def handle(call):
            return first_items(await handler(call), 3)

        return handle

    async with in_memory(Rows(lambda: itertools.chain(source)), middleware=[three_items]) as client:
        assert [row.number async for row in client.stub(Rows).download()] == [0, 1, 2]
    assert next(source).number == 3


def test_an_upload_does_not_run_ahead_of_a_middleware_that_reads_its_items(rows, endpoint):
    def three_items(handler):
        async def handle(call):
            return await handler(msgspec.structs.replace(call, arguments=(first_items(*call.arguments, 3),)))

        return handle

    source = reused_rows(COUNT)
    with rpcfw.blocking.connect(endpoint, middleware=[three_items]) as client:
        client.stub(Rows).upload(source)
    assert rows.received == [0, 1, 2]
    assert next(source).number == 3


async def test_a_middleware_can_read_the_items_that_a_sync_method_has_left():
    @rpcfw.service
    class Head:
        def head(self, numbers: Iterator[int]) -> list[int]:
            return [*itertools.islice(numbers, 5)]

    def with_rest(handler):
        async def handle(call):
            return await handler(call) + [number async for number in call.arguments[0]]

        return handle

    async def numbers():
        for number in range(100):
            yield number

    async with in_memory(Head(), middleware=[with_rest]) as client:
        assert await client.stub(Head).head(numbers()) == [*range(100)]


@pytest.mark.parametrize("size", [10_000, 50_000, 1_000_000])
async def test_a_sync_generator_is_no_further_ahead_than_an_async_one(size):
    async def produced_for_an_idle_reader(method):
        produced = []

        def produce():
            for row in reused_rows(COUNT, "x" * size):
                produced.append(None)
                yield row

        async with (
            in_memory(Rows(produce)) as client,
            rpcfw.aclosing(getattr(client.stub(Rows), method)()) as items,
        ):
            await anext(items)
            await until(lambda: len(produced) * size > rpcfw.ConnectionLimits().initial_window_bytes)
            for _ in range(50):  # each call gives the threads and the connection time to continue
                await client.stub(Rows).measure(no_items())
            return len(produced)

    batch = 32 * 1024 // size  # the batch that overdraws the window need not be full
    limit = await produced_for_an_idle_reader("download_async") + batch
    assert await produced_for_an_idle_reader("download") <= limit


async def no_items():
    for item in ():
        yield item


def test_a_simulation_reads_one_item_at_a_time(handovers):
    async def download():
        async with in_memory(Rows(lambda: reused_rows(10))) as client:
            return [row async for row in client.stub(Rows).download()]

    assert len(rpcfw.testing.run(download)) == 10
    assert len(handovers) == 11


class Source:
    """Produces encoded items in a thread, and waits for `gate` before the item with the index `gated`."""

    def __init__(self, gated=None):
        self.count = 0
        self.gated = gated
        self.gate = threading.Event()
        self.is_waiting = False
        self.reads = []

    def next_item(self):
        if self.count == self.gated:
            self.is_waiting = True
            assert self.gate.wait(WAIT_S)
        self.count += 1
        return EncodedItem(b"x") if self.count <= COUNT else END

    def run(self, work):
        self.reads.append(asyncio.get_running_loop().run_in_executor(None, work))
        return asyncio.shield(self.reads[-1])

    def items(self):
        return ReadAhead(self.next_item, self.run).items()


async def test_an_item_does_not_wait_for_the_next_and_the_thread_stops_with_the_consumer():
    source = Source(gated=3)
    async with rpcfw.aclosing(source.items()) as items, asyncio.timeout(WAIT_S / 2):
        for _ in range(3):
            await anext(items)
        await until(lambda: source.is_waiting)
    source.gate.set()
    await asyncio.gather(*source.reads)
    assert source.count == 4


@pytest.mark.parametrize(
    ("taken", "credit", "slow_s", "produced"),
    [(1, 10**9, math.inf, 1), (2, 10**9, math.inf, 257), (2, 650, math.inf, 11), (2, 10**9, 0, 2)],
    ids=["first item", "most items", "credit", "slow item"],
)
async def test_where_the_thread_pauses(taken, credit, slow_s, produced, monkeypatch):
    source = Source()
    send_credit.set(lambda: credit)
    async with rpcfw.aclosing(source.items()) as items:
        for _ in range(taken):
            await anext(items)
            monkeypatch.setattr(core, "_SLOW_ITEM_S", slow_s)
        await asyncio.gather(*source.reads)
    assert source.count == produced


async def test_the_rest_of_a_batch_can_be_read_from_the_loop_but_not_after_the_call():
    async def batches():
        yield [0, 1, 2, 3]

    bridge = LoopBridge(ConnectionError)
    upload = _Upload(Items(batches()), bridge)
    assert [await asyncio.to_thread(next, upload), await anext(upload)] == [0, 1]
    bridge.close()
    with pytest.raises(ConnectionError):
        await asyncio.to_thread(next, upload)
    await upload.aclose()
    assert [item async for item in upload] == []


@rpcfw.service
class Numbers:
    def __init__(self, source):
        self.source = source

    @rpcfw.in_thread
    def count(self) -> Iterator[int]:
        yield from self.source

    @rpcfw.in_thread
    def commit(self, _: None = rpcfw.Depends(lambda: (yield))) -> Iterator[Row]:
        yield from self.source


def holding(handler):
    async def handle(call):
        result = await handler(call)
        await asyncio.sleep(0)
        return result

    return handle


@pytest.mark.parametrize("middleware", [[], [holding]])
async def test_numbers_run_ahead_too(middleware, handovers):
    async with in_memory(Numbers(range(COUNT)), middleware=middleware) as client:
        assert [number async for number in client.stub(Numbers).count()] == [*range(COUNT)]
    assert len(handovers) < COUNT / 4


async def test_a_generator_does_not_continue_after_an_item_that_fails_the_check_before_a_commit():
    source = iter([Row(0), Row(1), Row("two"), Row(3)])
    async with in_memory(Numbers(source)) as client:
        with pytest.raises(RpcError):
            async for _ in client.stub(Numbers).commit():
                pass
    assert [*source] == [Row(3)]
