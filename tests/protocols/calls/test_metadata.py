"""Metadata from a stub passes through client and server middleware to the handler."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest

import rpcfw
from rpcfw import Call, RpcError
from rpcfw.testing.memory import in_memory


def seen() -> dict[str, str]:
    return {name: str(value) for name, value in rpcfw.current_call().metadata.items()}


@rpcfw.service("tests.Echo")
class Echo:
    async def told(self) -> dict[str, str]:
        rpcfw.set_reply_metadata({"node": "a"})
        return seen()

    def told_in_thread(self) -> dict[str, str]:
        return seen()

    async def stream(self) -> AsyncIterator[dict[str, str]]:
        yield seen()


def login(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Overwrite the user that the caller claims, like a server that does not trust its callers."""

    def known(call: Call) -> Awaitable[Any]:
        return handler(call.with_metadata({"user": f"user of {call.metadata['token']}", "token": None}))

    return known


def traced(handler: rpcfw.Handler) -> rpcfw.Handler:
    return lambda call: handler(call.with_metadata({"trace": "7"}))


def limited(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Runs the handler in a task of its own."""

    async def limit(call: Call) -> Any:
        return await asyncio.create_task(run(call))

    async def run(call: Call) -> Any:
        return await handler(call)

    return limit


@pytest.mark.parametrize("middleware", [[login], [login, limited], [limited, login]])
async def test_a_handler_sees_metadata_from_client_and_server_middleware(
    middleware: list[rpcfw.Middleware],
) -> None:
    async with in_memory(Echo(), middleware=middleware, client_middleware=[traced]) as client:
        replied: dict[str, str | bytes] = {}
        metadata = {"token": "t1", "user": "root"}
        echo = rpcfw.with_options(client.stub(Echo), metadata=metadata, reply_metadata=replied)
        expected = {"trace": "7", "user": "user of t1"}
        assert await echo.told() == expected
        assert await echo.told_in_thread() == expected  # type: ignore[misc]
        assert [item async for item in echo.stream()] == [expected]
        assert replied == {"node": "a"}


async def test_a_call_replaced_by_middleware_becomes_the_current_call() -> None:
    def rebuild_call(handler: rpcfw.Handler) -> rpcfw.Handler:
        return lambda call: handler(Call(call.method, call.arguments).with_metadata({"new": "yes"}))

    async with in_memory(Echo(), middleware=[rebuild_call]) as client:
        replied: dict[str, str | bytes] = {}
        assert await rpcfw.with_options(client.stub(Echo), reply_metadata=replied).told() == {"new": "yes"}
        assert replied == {"node": "a"}


async def test_options_add_to_the_metadata_that_a_stub_has() -> None:
    async with in_memory(Echo()) as client:
        tenant = rpcfw.with_options(client.stub(Echo), metadata={"tenant": "acme", "trace": "1"})
        assert await rpcfw.with_options(tenant, metadata={"trace": "2"}).told() == {
            "tenant": "acme",
            "trace": "2",
        }
        assert await rpcfw.with_options(tenant, metadata={"tenant": None}).told() == {"trace": "1"}
        assert await rpcfw.with_options(tenant, metadata={}).told() == {"tenant": "acme", "trace": "1"}
        with pytest.raises(RpcError, match="metadata key must be a non-empty lowercase string, got 'Tenant'"):
            rpcfw.with_options(tenant, metadata={"Tenant": "acme"})


@pytest.mark.parametrize("given", [{}, {"user": "ada"}])
def test_the_metadata_of_a_call_is_an_editable_copy(given: dict[str, str]) -> None:
    call = Call(rpcfw.spec_of(Echo).methods["told"], ()).with_metadata(given)
    metadata = call.metadata
    metadata.pop("user", None)
    metadata["via"] = "gateway"
    assert metadata == {"via": "gateway"}
    assert call.metadata == given
