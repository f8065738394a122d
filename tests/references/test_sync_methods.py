"""Sync methods that return references or call proxies from their threads."""

import asyncio
import contextlib
import signal
import threading

import pytest

import rpcfw
from rpcfw import Ref
from tests.references.files import File, Files, LocalFile, Locked, closed_once, connected, until


@rpcfw.service
class SyncFiles(Files):
    def __init__(self):
        super().__init__()
        self.resume, self.task = threading.Event(), None

    def open_slowly(self) -> list[Ref[File]]:
        files = [self._new("a"), self._new("b")]
        self.resume.wait(30)
        return files

    def use(self, file: Ref[File]) -> str:
        with pytest.raises(Locked):
            file.lock()
        return file.read() + file.echo(data=b"!").decode()


@pytest.mark.parametrize("how", ["cancel", "disconnect"])
async def test_the_result_of_a_cancelled_call_is_cleaned_up(how):
    files = SyncFiles()

    def record_task(handler):
        async def handle(call):
            files.task = asyncio.current_task()
            return await handler(call)

        return handle

    async with (
        rpcfw.serve(files, middleware=[record_task]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        call = asyncio.ensure_future(client.stub(SyncFiles).open_slowly())
        await until(lambda: files.opened)
        if how == "cancel":
            call.cancel()
        else:
            await client.close()
        await asyncio.gather(call, return_exceptions=True)
        await until(files.task.cancelling)
        files.resume.set()
        await until(lambda: len(files.opened) == 2)
        await closed_once(*files.opened)


async def test_a_callback_blocks_in_a_sync_method():
    async with rpcfw.serve(SyncFiles()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(SyncFiles).use(LocalFile()) == "local!"


async def test_a_lost_proxy_raises_in_a_thread():
    async with connected() as (_, stub, _):
        file = await stub.open()
        assert await asyncio.to_thread(file.read) == "a"
    with pytest.raises(rpcfw.ReferenceLost):
        await asyncio.to_thread(file.read)


@pytest.mark.both_loops
async def test_the_task_factory_creates_the_task_of_a_call_from_a_thread():
    created = []

    def create_task(loop, coroutine, **options):
        created.append(repr(coroutine))
        return asyncio.Task(coroutine, loop=loop, **options)

    async with connected() as (_, stub, _):
        file = await stub.open()
        asyncio.get_running_loop().set_task_factory(create_task)
        assert await asyncio.to_thread(file.read) == "a"
    assert any("_blocking_in_threads" in name for name in created)


def test_ctrl_c_during_a_call_from_a_thread_stops_the_loop():
    def interrupting(handler):
        async def handle(call):
            if call.method.attribute == "read":
                signal.default_int_handler(signal.SIGINT, None)
            return await handler(call)

        return handle

    async def main():
        async with connected(client={"middleware": [interrupting]}) as (_, stub, _):
            file = await stub.open()
            await asyncio.to_thread(read, file)

    def read(file):
        with contextlib.suppress(KeyboardInterrupt):
            file.read()

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
