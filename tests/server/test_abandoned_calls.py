"""Work that continues after its caller has left still counts toward the server's limits."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw._protocols.grpc.http2.link import ResetCode
from rpcfw._server.executors import Executors
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import Peer
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Jobs:
    async def ping(self) -> None: ...

    async def wait(self) -> None:
        await asyncio.sleep(10)

    @rpcfw.in_process
    def compute(self) -> None: ...


@virtual_time
async def test_a_cancelled_pool_call_counts_until_its_process_is_free(monkeypatch):
    work = asyncio.Future()
    monkeypatch.setattr(Executors, "_submit", lambda *_: work)
    transports = default_transports()
    async with (
        rpcfw.serve(Jobs(), listen="mem://jobs", transports=transports, limits=rpcfw.Limits(max_running=1)),
        rpcfw.connect("mem://jobs", transports=transports, retry=None, timeout_s=1) as client,
    ):
        jobs = client.stub(Jobs)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            await jobs.compute()
        await asyncio.sleep(1)
        with pytest.raises(rpcfw.RpcError, match="limit of 1 concurrent calls"):
            await jobs.ping()
        work.set_result(None)
        await asyncio.sleep(1)
        await jobs.ping()


@pytest.mark.parametrize("cancels", [False, True])
@virtual_time
async def test_a_handler_that_outlives_its_http2_stream_counts_toward_max_streams(cancels):
    transports = default_transports()
    async with rpcfw.serve(
        Jobs(),
        listen="mem://jobs",
        transports=transports,
        limits=rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_streams=2)),
        protocols=[Http(cancel_on_disconnect=cancels), Grpc()],
    ):
        with contextlib.closing(await Peer.open("mem://jobs", transports)) as peer:
            for _ in range(2):
                assert (await peer.ask("/Jobs/ping", headers={})).headers[":status"] == "200"
                stream = peer.start("/Jobs/wait", headers={})
                peer.flush()
                await asyncio.sleep(1)
                peer.engine.reset_stream(stream, int(ResetCode.CANCEL))
                peer.flush()
            excess = await peer.ask("/Jobs/ping", b"{}", headers={"content-type": "application/json"})
            assert excess.reset == (None if cancels else ResetCode.REFUSED_STREAM)
            await asyncio.sleep(10)
            assert (await peer.ask("/Jobs/ping", headers={})).headers[":status"] == "200"
