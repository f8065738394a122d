"""Threads that a handler starts see the same call as the handler."""

import asyncio
import contextvars
import threading

import rpcfw
from rpcfw._protocols.native.server.compiled_requests import _SlowPath


async def test_a_thread_and_the_loop_that_both_create_the_call_get_the_same_object(monkeypatch):
    thread_began, loop_finished = threading.Event(), threading.Event()
    call_of = _SlowPath.call_of

    def overtaken(*arguments):
        if threading.current_thread() is not threading.main_thread():
            thread_began.set()
            loop_finished.wait(60)
        return call_of(*arguments)

    def in_thread():
        call = rpcfw.current_call()
        thread_began.set()  # the pure-Python core has created the call already
        return call

    @rpcfw.service
    class Racing:
        async def is_same(self) -> bool:
            loop = asyncio.get_running_loop()
            other = loop.run_in_executor(None, contextvars.copy_context().run, in_thread)
            thread_began.wait(60)
            own = rpcfw.current_call()
            loop_finished.set()
            return await other is own

    monkeypatch.setattr(_SlowPath, "call_of", overtaken)
    async with rpcfw.serve(Racing()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Racing).is_same()
