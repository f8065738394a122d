"""Health checks and cache headers over Connect, on a server that is at its limit."""

import asyncio

import httpx
import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.middleware import ConcurrencyLimit


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_full_server_is_healthy_and_a_get_reply_stays_private():
    started, release = asyncio.Event(), asyncio.Event()

    @rpcfw.service
    class Slow:
        @rpcfw.http.get("/me")
        async def me(self) -> None:
            rpcfw.http.set_response(headers={"cache-control": "private"})
            started.set()
            await release.wait()

    options = {
        "limits": rpcfw.Limits(max_running=1),
        "middleware": [ConcurrencyLimit(1)],
        "protocols": [Grpc()],
    }
    async with (
        rpcfw.serve(Slow(), listen="tcp://127.0.0.1:0", **options) as server,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{server.endpoint.port}", timeout=60, trust_env=False
        ) as web,
    ):
        slow = asyncio.create_task(web.get("/Slow/Me?connect=v1&encoding=json&message={}"))
        await asyncio.wait_for(started.wait(), 60)
        health = await web.post("/grpc.health.v1.Health/Check", json={})
        release.set()
        assert health.json() == {"status": "SERVING"}
        assert (await slow).headers["cache-control"] == "private"
