"""Libraries treat the methods of a stub as the interface declares them."""

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator
from unittest import mock

import pytest

import rpcfw
from rpcfw.generic import generic_stub


@rpcfw.service
class Mail:
    def __init__(self):
        self.closed = asyncio.Event()

    async def send(self, to: str) -> str:
        return f"sent to {to}"

    def count(self) -> int:
        return 1

    async def watch(self) -> AsyncIterator[int]:
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            self.closed.set()


@pytest.fixture
async def client():
    async with rpcfw.serve(Mail()) as server, rpcfw.connect(server.endpoint) as client:
        yield client


async def test_methods_that_are_awaited_are_coroutine_functions(client):
    stub, generic = client.stub(Mail), await generic_stub(client, "Mail")
    for method in (stub.send, stub.count, functools.partial(stub.send, "ada"), generic.call):
        assert inspect.iscoroutinefunction(method)
    assert not inspect.iscoroutinefunction(stub.watch)
    assert await stub.send("ada") == "sent to ada"


async def test_a_mock_of_a_stub_can_be_awaited(client):
    stub = mock.create_autospec(client.stub(Mail))
    stub.send.return_value = "mocked"
    assert await stub.send("ada") == "mocked"


async def test_aclosing_ends_the_call():
    mail = Mail()
    async with rpcfw.serve(mail) as server, rpcfw.connect(server.endpoint) as client:
        async with rpcfw.aclosing(client.stub(Mail).watch()) as items:
            assert await anext(items) == 1
        await mail.closed.wait()
