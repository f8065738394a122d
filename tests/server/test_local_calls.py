"""A server's calls to itself, which a saga makes to the participants in its own process."""

import asyncio

import pytest

import rpcfw
from rpcfw.transport import MemoryTransport
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_shutdown_waits_for_a_cancelled_local_handler():
    started, cleaned_up = asyncio.Event(), asyncio.Event()

    @rpcfw.service
    class Payments:
        async def refund(self) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.1)
                cleaned_up.set()

    server = rpcfw.serve(Payments(), listen="mem://payments")
    server._local_transport = transport = MemoryTransport()
    async with server, rpcfw.connect("mem://local", transports={"mem": transport}) as client:
        call = asyncio.ensure_future(client.stub(Payments).refund())
        await started.wait()
        await server.close()
        assert cleaned_up.is_set()
        with pytest.raises(rpcfw.RpcError, match="UNAVAILABLE"):
            await call
