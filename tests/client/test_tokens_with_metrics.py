"""A fixed token and call counters have the same effect whether or not a stub bypasses their handlers."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw._core.observers.observer import Side
from rpcfw.auth import BearerToken
from rpcfw.telemetry.calls import CallMetrics

CALLS = 40  # more than one batch of retry budget deposits


@rpcfw.service("Desk")
class Desk:
    def __init__(self):
        self.waiting = asyncio.Event()
        self.is_busy = False

    @rpcfw.idempotent
    async def look(self, action: str = "") -> dict[str, str]:
        if action == "fail":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "missing")
        if action == "wait":
            self.waiting.set()
            await asyncio.Event().wait()
        if self.is_busy:
            self.is_busy = False
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "busy", executed=False)
        return rpcfw.current_call().metadata


@contextlib.asynccontextmanager
async def connected(desk, servers, **options):
    async with rpcfw.serve(desk) as one, rpcfw.serve(desk) as two:
        endpoints = [one.endpoint, two.endpoint][:servers]
        async with rpcfw.connect(*endpoints, **options) as client:
            await client.ready(Desk, servers)
            yield client.stub(Desk)


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("is_counted", [False, True])
async def test_every_call_carries_the_token_and_its_own_metadata(servers, is_counted):
    observers = [CallMetrics(Side.CLIENT)] if is_counted else []
    async with connected(Desk(), servers, middleware=[BearerToken("t")], observers=observers) as stub:
        tenant = rpcfw.with_options(stub, metadata={"tenant": "acme"})
        other = rpcfw.with_options(stub, metadata={"authorization": "Bearer other"})
        for _ in range(CALLS):
            assert await stub.look() == {"authorization": "Bearer t"}
            assert await tenant.look() == {"authorization": "Bearer t", "tenant": "acme"}
            assert await other.look() == {"authorization": "Bearer other"}


async def test_the_first_of_two_tokens_is_sent():
    async with connected(Desk(), 1, middleware=[BearerToken("first"), BearerToken("second")]) as stub:
        assert await stub.look() == {"authorization": "Bearer first"}


@pytest.mark.parametrize("servers", [1, 2])
async def test_every_outcome_is_counted_once(servers):
    desk, metrics = Desk(), CallMetrics(Side.CLIENT)
    async with connected(desk, servers, middleware=[BearerToken("t")], observers=[metrics]) as stub:
        for _ in range(CALLS):
            await stub.look()
        desk.is_busy = True
        assert await stub.look() == {"authorization": "Bearer t"}
        await rpcfw.with_options(stub, route=rpcfw.CallRoute()).look()
        with pytest.raises(rpcfw.RpcError, match="missing"):
            await stub.look("fail")
        waiting = asyncio.create_task(stub.look("wait"))
        await desk.waiting.wait()
        (counts,) = metrics.methods.values()
        assert counts.in_progress == 1
        waiting.cancel()
        await asyncio.wait([waiting])
    assert (counts.begun, counts.all_successes().count) == (CALLS + 4, CALLS + 2)
    failures = {code: outcome.count for (code, _), outcome in counts.failures.items()}
    assert failures == {rpcfw.Code.NOT_FOUND: 1, rpcfw.Code.CANCELLED: 1}


async def test_a_large_token_counts_toward_the_servers_size_limit():
    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_message_bytes=4096))
    async with rpcfw.serve(Desk(), limits=limits) as server:
        token = BearerToken("t" * 3000)
        async with rpcfw.connect(server.endpoint, middleware=[token]) as client:
            stub = client.stub(Desk)
            for _ in range(3):
                assert len((await stub.look())["authorization"]) == 3007
            with pytest.raises(rpcfw.RpcError, match="exceeds the limit of 4,096 bytes set by"):
                await stub.look("x" * 1500)
