"""A full server applies the same rule to the calls of every protocol."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw._protocols.dispatcher import dispatcher
from rpcfw.health import Health, Status
from tests.protocols.test_dispatcher import Context


@rpcfw.service("Desk")
class Desk:
    def __init__(self):
        self.started, self.released = asyncio.Event(), asyncio.Event()

    async def wait(self) -> None:
        self.started.set()
        await self.released.wait()


@contextlib.asynccontextmanager
async def full_server():
    desk = Desk()
    async with (
        rpcfw.serve(desk, limits=rpcfw.Limits(max_running=1)) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        await client.stub(Health).check("")  # a method's later calls can take the compiled path
        waiting = asyncio.create_task(client.stub(Desk).wait())
        await desk.started.wait()
        try:
            yield server, client
        finally:
            desk.released.set()
            await waiting


async def dispatched(server, path, *arguments):
    """Return the outcome of a call that arrives as those of HTTP, gRPC and custom protocols do."""
    context = Context()
    if task := server._dispatcher.dispatch(context, path, lambda method: arguments):
        await task
    return context.outcome


async def test_a_full_server_only_answers_health_checks():
    check = rpcfw.spec_of(Health).methods["check"].path
    async with full_server() as (server, client):
        assert await client.stub(Health).check("") is Status.SERVING
        assert await dispatched(server, check, "") == Status.SERVING.value
        with pytest.raises(RpcError, match="limit of 1 concurrent calls"):
            await client.stub(Desk).wait()
        assert (await dispatched(server, "Desk/wait")).code is Code.RESOURCE_EXHAUSTED


async def test_health_checks_have_a_limit_too(monkeypatch):
    monkeypatch.setattr(dispatcher, "MAX_WATCHES", 0)
    check = rpcfw.spec_of(Health).methods["check"].path
    async with full_server() as (server, client):
        with pytest.raises(RpcError, match="limit of 1 concurrent calls"):
            await client.stub(Health).check("")
        assert (await dispatched(server, check, "")).code is Code.RESOURCE_EXHAUSTED
