"""The response of a slow tool is never silent for long, so that proxies do not close its connection."""

import asyncio
from collections.abc import AsyncIterator

import httpx
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw.mcp import Mcp, tool
from tests.examples.http_clients.programs import nginx
from tests.protocols.http.raw import request, serving
from tests.protocols.mcp.raw import error_of, events, tool_call
from tests.support.virtual_time import now, virtual_time

PROGRESS = {"progressToken": 1}


@rpcfw.service
class Reports:
    def __init__(self):
        self.released, self.ended = asyncio.Event(), asyncio.Event()

    @tool
    async def build(self, wait_s: int) -> list[str]:
        await asyncio.sleep(wait_s)
        rpcfw.http.set_response(headers={"shelf": "7"})
        return ["page"]

    @tool
    async def pages(self, wait_s: int) -> AsyncIterator[str]:
        for page in await self.build(wait_s):
            yield page

    @tool
    async def wait(self) -> str:
        try:
            await self.released.wait()
        finally:
            self.ended.set()
        return "done"


@pytest.mark.parametrize(("name", "meta"), [("build", {}), ("build", PROGRESS), ("pages", {})])
@virtual_time
async def test_a_slow_tool_sends_whitespace_before_its_json(name, meta):
    async with serving(Reports(), http=Mcp()) as site:
        connection = await site.send(request(*tool_call(name, {"wait_s": 50}, meta=meta)))
        head = await connection.head()
        assert [(await connection.chunk(), now()) for _ in range(3)] == [
            (b"\n", 15),
            (b"\n", 30),
            (b"\n", 45),
        ]
        slow = await connection.response(head)
        quick = await connection.ask(*tool_call(name, {"wait_s": 14}, meta=meta))
    assert slow.json() == quick.json()
    assert slow.headers["content-type"] == "application/json"
    assert slow.trailers["shelf"] == quick.headers["shelf"] == "7"


@virtual_time
async def test_each_call_has_its_own_interval():
    async def answered_at(start_s, wait_s):
        await asyncio.sleep(start_s)
        connection = await site.send(request(*tool_call("build", {"wait_s": wait_s})))
        await connection.head()
        return now()

    async with serving(Reports(), http=Mcp()) as site:
        calls = [answered_at(0, 1), answered_at(4, 40), answered_at(10, 20), answered_at(100, 20)]
        assert await asyncio.gather(*calls) == [1, 19, 25, 115]


@virtual_time
async def test_a_stream_still_reports_progress_after_a_slow_start():
    async with serving(Reports(), http=Mcp()) as site:
        response = await site.ask(*tool_call("pages", {"wait_s": 40}, meta=PROGRESS))
    assert response.body.startswith(b":\n\n:\n\nevent:")
    progress, last = events(response.body)
    assert (progress["params"]["message"], last["result"]["structuredContent"]) == (
        "page",
        {"result": ["page"]},
    )


@virtual_time
async def test_a_late_rejection_is_a_tool_error():
    async def reject(call):
        await asyncio.sleep(20)
        raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "invalid token", executed=False)

    async with serving(Reports(), http=Mcp(), middleware=[lambda handler: reject]) as site:
        response = await site.ask(*tool_call("wait"))
    assert (response.json()["result"]["isError"], error_of(response.json())["code"]) == (
        True,
        "UNAUTHENTICATED",
    )


@virtual_time
async def test_a_client_that_disconnects_cancels_a_slow_tool():
    async with serving(reports := Reports(), http=Mcp()) as site, asyncio.timeout(20):
        connection = await site.send(request(*tool_call("wait")))
        await connection.head()
        connection.close()
        await reports.ended.wait()


@virtual_time
async def test_a_slow_tool_that_a_shutdown_cancels_has_an_unknown_outcome():
    async with serving(Reports(), http=Mcp()) as site, asyncio.timeout(100):
        connection = await site.send(request(*tool_call("wait")))
        head = await connection.head()
        await site.server.drain(grace_s=1)
        response = await connection.response(head)
    assert error_of(response.json())["details"] == {"outcome": "unknown"}


@pytest.mark.integration
async def test_the_whitespace_passes_through_nginx(tmp_path, monkeypatch):
    monkeypatch.setattr("rpcfw._protocols.mcp.keepalives.KEEPALIVE_S", 0.02)
    reports, mcp, address = Reports(), Mcp(), f"127.0.0.1:{free_port()}"
    path, body, headers = tool_call("wait")
    received = b""
    async with rpcfw.serve(reports, protocols=[mcp]), httpx.AsyncClient(trust_env=False, timeout=30) as web:
        with nginx(tmp_path, address, mcp.endpoints[0]):
            async with web.stream(
                "POST", f"http://{address}{path}", content=body, headers=headers
            ) as response:
                async for data in response.aiter_bytes():
                    received += data
                    if received.startswith(b"\n\n\n"):
                        reports.released.set()
    assert b'{"result":"done"}' in received
