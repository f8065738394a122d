"""A call whose request or response turns out to be invalid does not commit."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import http
from rpcfw.auth import refused
from rpcfw.grpc import Grpc
from rpcfw.mcp import Mcp, tool
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.protocols.mcp.raw import tool_call
from tests.support.harness import until
from tests.support.one_tenant import one_tenant_cache


async def is_signed_in() -> None:
    raise refused("the token has expired")


@rpcfw.service
class Store:
    def __init__(self):
        self.events = []

    async def _transaction(self):
        try:
            yield
        except BaseException:
            self.events.append("rollback")
            raise
        self.events.append("commit")

    async def mean(self, _=rpcfw.Depends(_transaction)) -> dict[str, Any]:
        return {"mean": float("nan")}

    @http.get("/text", media_type="text/plain")
    async def text(self, _=rpcfw.Depends(_transaction)) -> str:
        http.set_response(headers={"content-length": "4"})
        return "café"

    @http.post("/previews", form=True)
    async def preview(
        self, file: AsyncIterator[bytes], private: bool = False, _=rpcfw.Depends(_transaction)
    ) -> int:
        start = await anext(file)
        self.events.append("returned")
        return len(start)

    @tool
    @rpcfw.guard(_transaction, is_signed_in)
    async def mine(self) -> None: ...


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        (("/Store/Mean", {}, {"connect-protocol-version": "1"}), 500),
        (("GET /text",), 500),
        (tool_call("mine"), 401),
        ((*tool_call("mine")[:2], {**tool_call("mine")[2], "idempotency-key": "1"}), 401),
    ],
)
async def test_a_failed_call_rolls_back(asked, status):
    async with serving(
        store := Store(), protocols=[http.Http(), Grpc(), Mcp()], middleware=[one_tenant_cache()]
    ) as site:
        assert (await site.ask(*asked)).status == status
    assert store.events == ["rollback"]


@pytest.mark.parametrize(("has_field", "status", "end"), [(True, 400, "rollback"), (False, 200, "commit")])
async def test_the_commit_waits_for_the_end_of_a_form(has_field, status, end):
    part = b'--b\r\nContent-Disposition: form-data; name="%b\r\n\r\n%b\r\n'
    async with serving(store := Store()) as site:
        connection = await site.connect()
        connection.write(
            request("/previews", b"", {**CHUNKED, "content-type": "multipart/form-data; boundary=b"})
        )
        connection.write(chunk(part % (b'file"; filename="a"', b"x" * 1000)))
        await until(lambda: store.events)
        for _ in range(20):
            await asyncio.sleep(0)
        connection.write(chunk(part % (b'private"', b"true") * has_field + b"--b--\r\n") + chunk(b""))
        assert (await connection.response()).status == status
    assert store.events == ["returned", end]
