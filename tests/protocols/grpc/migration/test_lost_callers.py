"""When its caller leaves, a servicer finishes its cleanup, but does not mistake a broken upload for a whole one."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw.grpc import Grpc, from_servicer, interface_of

pytestmark = pytest.mark.both_loops


@pytest.fixture(params=["grpc", "tcp"])
def scheme(request):
    return request.param


@pytest.fixture
def no_delay(monkeypatch):
    monkeypatch.setattr("rpcfw._server.servicers.context._UNWIND_S", 0.0)


class Session:
    """Runs `body(read)` as a servicer's method, and records how far `read` and `body` get."""

    def __init__(self, notes, scheme):
        self.notes = notes
        self.scheme = scheme
        self.events = []
        self.has_read = asyncio.Event()
        self.has_ended = asyncio.Event()

    async def lose_caller(self, name, body):
        """Call a method, and disconnect in the middle of the request stream."""

        async def method(requests, context):
            async def read():
                async for _ in requests:
                    self.has_read.set()
                self.events.append("end of stream")

            try:
                await body(read)
            finally:
                self.has_ended.set()

        async def requests():
            yield self.notes.Note()
            await asyncio.Future()

        async def call(stub):
            if name == "Import":
                return await stub.Import(requests())
            return [note async for note in stub.Edit(requests())]

        servicer = self.notes.stubs.NotesServicer()
        setattr(servicer, name, method)
        async with rpcfw.serve(from_servicer(servicer, self.notes.pb2), protocols=[Grpc()]) as server:
            client = rpcfw.connect(f"{self.scheme}://127.0.0.1:{server.endpoint.port}")
            caller = asyncio.create_task(call(client.stub(interface_of(self.notes.pb2))))
            await self.has_read.wait()
            await client.close()
            await asyncio.gather(caller, return_exceptions=True)
            await asyncio.wait_for(self.has_ended.wait(), 20)
        return self.events


@pytest.fixture
def session(notes, scheme):
    return Session(notes, scheme)


@pytest.mark.parametrize("waits_first", [False, True])
@pytest.mark.parametrize("name", ["Import", "Edit"])
async def test_a_cleanup_continues_after_it_has_cancelled_and_awaited_its_reader(session, name, waits_first):
    async def body(read):
        reader = asyncio.create_task(read())
        try:
            await asyncio.Future()
        finally:
            if waits_first:
                await asyncio.sleep(0.01)
            reader.cancel()
            await reader
            session.events.append("cleanup")

    assert await session.lose_caller(name, body) == ["cleanup"]


@pytest.mark.parametrize("name", ["Import", "Edit"])
async def test_a_cleanup_can_await_its_reader_without_cancelling_it(session, no_delay, name):
    async def body(read):
        reader = asyncio.create_task(read())
        try:
            await asyncio.Future()
        finally:
            try:
                await reader
            except rpcfw.RpcError as error:
                session.events.append(error.code.name)
            session.events.append("cleanup")

    assert await session.lose_caller(name, body) == ["CANCELLED", "cleanup"]


async def test_a_cleanup_sees_the_error_of_its_cancelled_reader(session):
    async def body(read):
        async def read_and_fail():
            try:
                await read()
            finally:
                raise KeyError

        reader = asyncio.create_task(read_and_fail())
        try:
            await asyncio.Future()
        finally:
            reader.cancel()
            try:
                await reader
            except KeyError:
                session.events.append("error")

    assert await session.lose_caller("Edit", body) == ["error"]


async def test_a_cleanup_sees_the_cancellation_of_other_tasks(session):
    async def body(read):
        other = asyncio.create_task(asyncio.sleep(60))
        try:
            await read()
        finally:
            other.cancel()
            try:
                await other
            except asyncio.CancelledError:
                session.events.append("cancelled")

    assert await session.lose_caller("Edit", body) == ["cancelled"]


async def in_the_method(read):
    await read()


async def in_an_awaited_task(read):
    await asyncio.create_task(read())


async def with_wait_for(read):
    await asyncio.wait_for(read(), 60)


async def with_gather(read):
    await asyncio.gather(read(), asyncio.Future())


async def in_a_task_group(read):
    async with asyncio.TaskGroup() as group:
        group.create_task(read())


async def after_the_cancellation(read):
    with contextlib.suppress(asyncio.CancelledError):
        await read()
    await read()


@pytest.mark.parametrize("name", ["Import", "Edit"])
@pytest.mark.parametrize(
    "body",
    [in_the_method, in_an_awaited_task, with_wait_for, with_gather, in_a_task_group, after_the_cancellation],
)
async def test_a_broken_upload_does_not_end_normally(session, no_delay, name, body):
    async def upload(read):
        await body(read)
        session.events.append("commit")

    assert await session.lose_caller(name, upload) == []
