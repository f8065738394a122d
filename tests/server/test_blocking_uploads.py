"""Sync methods that read a client stream as a regular iterator."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Protocol
from unittest.mock import create_autospec

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import InterfaceError, RpcError
from rpcfw.testing import SimLoop
from rpcfw.testing.memory import in_memory
from tests.protocols.callers import GrpcCaller, HttpCaller


@rpcfw.service
class Adder(Protocol):
    async def total(self, numbers: AsyncIterator[int]) -> int: ...


class Plain(Adder):
    def total(self, numbers: "Iterator[int]") -> "Undefined":  # noqa: F821  # as with TYPE_CHECKING imports
        return sum(numbers)


class InThread(Adder):
    @rpcfw.in_thread
    def total(self, numbers):
        return sum(numbers)


class WithDependency(Adder):
    def total(self, numbers: Iterator[int], start: Annotated[int, rpcfw.Depends(lambda: 0)]) -> int:
        return sum(numbers, start)


async def add(numbers):
    return sum([number async for number in numbers])


class ReturnsTask(Adder):
    def total(self, numbers):
        return asyncio.create_task(add(numbers))


class ReturnsCoroutine(Adder):
    @rpcfw.in_thread
    def total(self, numbers):
        return add(numbers)


def mocked():
    mock = create_autospec(ReturnsTask, instance=True)
    mock.total.side_effect = add
    return mock


@rpcfw.service
class Reader:
    def __init__(self) -> None:
        self.has_read, self.has_failed = threading.Event(), threading.Event()

    def _read(self, numbers):
        try:
            for number in numbers:
                yield number
                self.has_read.set()  # not earlier, because a generator that is suspended is closed instead
        except RpcError:
            self.has_failed.set()
            raise

    def total(self, numbers: Iterator[int]) -> int:
        return sum(self._read(numbers))

    def provided(self, numbers: Iterator[int], start: Annotated[int, rpcfw.Depends(lambda: 0)]) -> int:
        return sum(self._read(numbers), start)

    @rpcfw.in_thread
    def echo(self, numbers: Iterator[int]) -> Iterator[int]:
        yield from self._read(numbers)

    def ping(self) -> None:
        pass


async def stream(*numbers, stalls=False):
    for number in numbers:
        yield number
    if stalls:
        await asyncio.Event().wait()


@pytest.mark.parametrize("service", [Plain, InThread, WithDependency, ReturnsTask, ReturnsCoroutine, mocked])
async def test_a_sync_method_implements_an_upload(service):
    async with in_memory(service()) as client:
        assert await client.stub(Adder).total(stream(1, 0, 2)) == 3


async def test_items_arrive_over_http_and_grpc():
    callers = [HttpCaller, GrpcCaller]
    async with rpcfw.serve(Reader(), protocols=[each.protocol() for each in callers]) as server:
        for caller in callers:
            async with caller(server.endpoint) as other:
                assert await other.call((Reader, "total"), items=[1, 2]) == 3


async def test_a_blocking_generator_reads_a_stream():
    async with in_memory(Reader()) as client:
        assert [number async for number in client.stub(Reader).echo(stream(1, 2))] == [1, 2]


@pytest.mark.parametrize("method", ["total", "provided", "echo"])
@pytest.mark.parametrize("ending", ["cancel", "disconnect", "shutdown"])
async def test_a_waiting_thread_blocks_no_other_call_and_wakes_when_its_call_ends(method, ending):
    service = Reader()
    async with (
        rpcfw.serve(service, limits=rpcfw.Limits(threads=1)) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        reply = getattr(client.stub(Reader), method)(stream(1, stalls=True))
        call = asyncio.ensure_future(add(reply) if method == "echo" else reply)
        assert await asyncio.to_thread(service.has_read.wait, 10)
        await client.stub(Reader).ping()
        if ending == "cancel":
            call.cancel()
            if method == "echo":  # a stream outlives a cancelled read
                await asyncio.wait([call])
                await reply.aclose()
        else:
            await (client if ending == "disconnect" else server).close()
        assert await asyncio.to_thread(service.has_failed.wait, 10)
        await asyncio.gather(call, return_exceptions=True)


async def test_an_error_in_the_callers_stream_does_not_look_like_its_end():
    service = Reader()

    async def failing():
        yield 1
        await asyncio.to_thread(service.has_read.wait, 10)
        raise OSError("disk failed")

    async with in_memory(service) as client:
        with pytest.raises(OSError, match="disk failed"):
            await client.stub(Reader).total(failing())
        assert await asyncio.to_thread(service.has_failed.wait, 10)


def test_reading_in_a_simulation_fails_instead_of_hanging(caplog):
    async def main():
        async with in_memory(Plain()) as client:
            with pytest.raises(RpcError):
                await client.stub(Adder).total(stream(1))

    with asyncio.Runner(loop_factory=SimLoop) as runner:
        runner.run(main())
    assert "a simulation has no threads" in caplog.text


async def test_reading_on_the_event_loop_names_the_fix(caplog):
    class Unannotated(Adder):
        def total(self, numbers):
            return sum(numbers)

    async with in_memory(Unannotated()) as client:
        with pytest.raises(RpcError):
            await client.stub(Adder).total(stream(1))
    assert "@rpcfw.in_thread" in caplog.text


def test_a_method_in_another_process_cannot_take_a_stream():
    class Pooled(Adder):
        @rpcfw.in_process
        def total(self, numbers):
            return sum(numbers)

    with pytest.raises(InterfaceError, match="cannot read the stream 'numbers'"):
        rpcfw.serve(Pooled())


@rpcfw.service
class Gateway:
    def __init__(self, backend) -> None:
        self._backend = backend

    def total(self, numbers: Iterator[int]) -> int:
        return self._backend.total(numbers)


@contextlib.contextmanager
def gateway_of(backend):
    with (
        rpcfw.blocking.serve(backend) as server,
        rpcfw.blocking.connect(server.endpoint, timeout_s=None) as client,
        rpcfw.blocking.serve(Gateway(client.stub(Reader))) as gateway,
    ):
        yield gateway.endpoint


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_upload_and_its_cancellation_are_forwarded_by_a_blocking_stub(is_cancelled):
    backend = Reader()

    async def numbers():
        for number in range(5):
            backend.has_read.clear()
            yield number
            assert await asyncio.to_thread(backend.has_read.wait, 30)
        if is_cancelled:
            calling.cancel()
            await asyncio.Event().wait()

    with gateway_of(backend) as endpoint:
        async with rpcfw.connect(endpoint, timeout_s=None) as client:
            calling = asyncio.ensure_future(client.stub(Gateway).total(numbers()))
            await asyncio.wait([calling])
            if is_cancelled:
                assert await asyncio.to_thread(backend.has_failed.wait, 30)
            else:
                assert calling.result() == 10
