"""The error that a caller receives if a handler does not catch a downstream failure."""

from __future__ import annotations

import logging
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.testing.memory import in_memory
from rpcfw.transport import MemoryTransport
from tests.support.harness import QUIET


@rpcfw.service("tests.Inner")
class Inner:
    async def get(self, sku: str) -> int:
        raise RpcError(Code.NOT_FOUND, f"there is no {sku}", {"sku": sku})


@rpcfw.service("tests.Outer")
class Outer:
    def __init__(self, *addresses: str, **options: Any) -> None:
        self.inner = rpcfw.connect(*addresses, retry=None, **options)

    async def get(self) -> int:
        return await self.inner.stub(Inner).get("tea")


def asks(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Server middleware that asks another service first, as one that checks tokens may."""
    checker = rpcfw.connect("mem://secret-login.sock", retry=None)

    async def checked(call: rpcfw.Call) -> Any:
        async with checker:
            await checker.stub(Inner).get("token")
        return await handler(call)

    return checked


QUICK = rpcfw.ClusterOptions(wait_s=0.0)


@pytest.mark.parametrize(
    "given",
    [("mem://secret-a.sock",), ("mem://secret-a.sock", "mem://secret-b.sock")],
    ids=["one", "several"],
)
async def test_an_outside_caller_does_not_see_where_a_servers_calls_go(
    given: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    outer = Outer(*given, cluster=QUICK if len(given) > 1 else None)
    transports = {"mem": MemoryTransport()}
    server = rpcfw.serve(outer, listen="mem://x", limits=QUIET, transports=transports)
    async with server, outer.inner, rpcfw.connect("mem://x", transports=transports) as client:
        with caplog.at_level(logging.WARNING, "rpcfw"), pytest.raises(RpcError) as caught:
            await client.stub(Outer).get()
    error = caught.value
    assert (error.code, error.executed) == (Code.UNAVAILABLE, True)
    assert error.message.startswith(
        "tests.Outer/get: a downstream call failed; see the server's log for details"
    )
    assert "secret" not in f"{error}{error.details}"
    assert "secret-a.sock" in caplog.text


async def test_a_caller_rejected_by_middleware_does_not_see_internal_addresses() -> None:
    transports = {"mem": MemoryTransport()}
    server = rpcfw.serve(Inner(), listen="mem://x", limits=QUIET, transports=transports, middleware=[asks])
    async with server, rpcfw.connect("mem://x", transports=transports, retry=None) as client:
        with pytest.raises(RpcError, match="a downstream call failed") as caught:
            await client.stub(Inner).get("tea")
    assert caught.value.executed is False  # so it may be made again
    assert "secret" not in str(caught.value)


async def test_a_downstream_error_response_is_forwarded_and_dev_mode_forwards_all_errors() -> None:
    transports = {"mem": MemoryTransport()}
    async with rpcfw.serve(Inner(), listen="mem://inner", limits=QUIET, transports=transports):
        outer = Outer("mem://inner", transports=transports)
        async with in_memory(outer) as client:
            async with outer.inner:
                with pytest.raises(RpcError, match=r"^NOT_FOUND: there is no tea$") as caught:
                    await client.stub(Outer).get()
                assert caught.value.details == {"sku": "tea"}
            outer.inner = rpcfw.connect("mem://secret-a.sock", retry=None)
            async with outer.inner:
                with pytest.raises(RpcError, match=r"secret-a\.sock"):
                    await client.stub(Outer).get()
