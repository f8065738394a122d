"""Blocking generators in threads and processes: items, errors, backpressure and cancellation."""

import asyncio
import contextlib
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Protocol

import numpy as np
import pytest

import rpcfw
from rpcfw import Code, InterfaceError, RpcError
from rpcfw.testing.memory import in_memory
from tests.protocols.callers import CALLERS
from tests.server.generating import Exhausted, Pooled, Threaded

ONE = rpcfw.Limits(threads=1, processes=1, block_threshold_s=None)
everywhere = pytest.mark.parametrize("service", [Threaded, pytest.param(Pooled, marks=pytest.mark.slow)])


@rpcfw.service
class Words(Protocol):
    def words(self) -> AsyncIterator[str]: ...


async def listed(items):
    return [item async for item in items]


async def logged(log, ending):
    async with asyncio.timeout(30):
        while not (log.exists() and log.read_text().endswith(ending)):
            await asyncio.sleep(0.005)


@everywhere
async def test_items_arrive_over_every_protocol(service):
    protocols = [caller.protocol() for caller in CALLERS.values()]
    async with rpcfw.serve(service(), protocols=protocols, limits=ONE) as server:
        async with rpcfw.connect(server.endpoint) as client:
            streams = [listed(client.stub(service).count(stop)) for stop in range(3)]
            assert await asyncio.gather(*streams) == [[], [0], [0, 1]]
        for caller in CALLERS.values():
            async with caller(server.endpoint) as other:
                assert await other.call((service, "count"), {"stop": 3, "then": ""}) == [0, 1, 2]


@everywhere
async def test_an_error_follows_the_items_before_it(service):
    async with in_memory(service(), limits=ONE) as client:
        for then, kind, text in [
            ("declared", Exhausted, "2"),
            ("reset", RpcError, "ConnectionResetError: from the generator"),
            ("exit", RpcError, "SystemExit"),
            ("misfit", RpcError, "object"),
        ]:
            items = client.stub(service).count(2, then=then)
            assert [await anext(items), await anext(items)] == [0, 1]
            with pytest.raises(kind, match=text):
                await anext(items)


@pytest.mark.both_loops(uvloop="scenarios")
@everywhere
async def test_an_abandoned_generator_is_closed_and_a_cancelled_waiting_one_never_starts(service, tmp_path):
    log, gate, unused = tmp_path / "log", tmp_path / "gate", tmp_path / "unused"
    async with in_memory(service(), limits=ONE) as client:
        stub = client.stub(service)
        try:
            async with rpcfw.aclosing(stub.endless(str(log), str(gate))) as items:
                assert await anext(items) == bytes(300_000)
                await logged(log, "w")
                with pytest.raises(RpcError) as caught:
                    await anext(rpcfw.with_options(stub, timeout_s=0.05).endless(str(unused)))
                assert caught.value.code is Code.DEADLINE_EXCEEDED
            await asyncio.sleep(0.05)  # the cancellation arrives while the generator blocks
        finally:
            gate.touch()
        assert await listed(stub.count(1)) == [0]
    assert log.read_text().endswith("x")
    assert not unused.exists()


@everywhere
async def test_a_generator_pauses_while_the_client_does_not_read(service, tmp_path):
    log = tmp_path / "log"
    async with in_memory(service(), limits=ONE) as client:
        async with rpcfw.aclosing(client.stub(service).endless(str(log))) as items:
            await anext(items)
            await asyncio.sleep(0.3)
            assert len(log.read_text()) < 20
        await logged(log, "x")


@pytest.mark.slow
async def test_the_death_of_a_worker_fails_its_stream_but_not_the_next_one():
    async with in_memory(Pooled(), limits=ONE) as client:
        items = client.stub(Pooled).count(1, then="die")
        assert await anext(items) == 0
        with pytest.raises(RpcError, match="worker process terminated") as caught:
            await anext(items)
        assert caught.value.code is Code.UNAVAILABLE
        assert await listed(client.stub(Pooled).count(2)) == [0, 1]


@pytest.mark.parametrize("service", [Threaded, Pooled])
async def test_a_direct_call_is_an_async_generator(service, tmp_path):
    log = tmp_path / "log"
    async with rpcfw.aclosing(service().endless(str(log))) as items:
        await anext(items)
        await anext(items)
    assert log.read_text() == "..x"


async def test_a_generator_shares_the_thread_of_its_dependency_and_ends_before_it():
    events = []

    def connect():
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            yield database
            events.append("dependency")

    @rpcfw.service
    class Rows:
        @rpcfw.in_thread
        def rows(self, database: sqlite3.Connection = rpcfw.Depends(connect)) -> Iterator[int]:
            for (value,) in database.execute("VALUES (1), (2)"):
                yield value
            events.append(rpcfw.current_call().method.name)

    async with in_memory(Rows(), limits=ONE) as client:
        assert await listed(client.stub(Rows).rows()) == [1, 2]
    assert events == ["rows", "dependency"]


async def test_arrays_and_none_do_not_end_a_stream():
    @rpcfw.in_thread
    def rows():
        yield from (None, np.zeros(2), False)

    assert len(await listed(rows())) == 3


def where():
    return "loop" if threading.current_thread() is threading.main_thread() else "thread"


class Undecorated(Words):
    def words(self):
        yield where()


class ReturnsIterator(Words):
    @rpcfw.in_thread
    def words(self):
        return iter([where()])


class ReturnsAsyncIterator(Words):
    @rpcfw.in_thread
    def words(self):
        return self._words(where())

    async def _words(self, word):
        yield word


@pytest.mark.parametrize("service", [Undecorated, ReturnsIterator, ReturnsAsyncIterator])
async def test_other_blocking_implementations_of_a_stream_run_in_a_thread(service):
    async with in_memory(service()) as client:
        assert await listed(client.stub(Words).words()) == ["thread"]


def test_a_generator_in_another_process_cannot_take_a_stream():
    @rpcfw.service
    class Echo:
        @rpcfw.in_process
        def echo(self, words: Iterator[str]) -> Iterator[str]:
            yield from words

    with pytest.raises(InterfaceError, match="cannot read the stream 'words'; run it in a thread"):
        rpcfw.serve(Echo())
