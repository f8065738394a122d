"""The error that a caller receives if a handler does not catch a downstream failure."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from typing import Annotated, Any

import pydantic
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc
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


@rpcfw.service("tests.Fraud")
class Fraud:
    async def check(self, api_key: Annotated[str, pydantic.Field(pattern="^v2_")], cents: int) -> None:
        raise RpcError(Code.INVALID_ARGUMENT, f"{cents} cents are too few")

    async def check_all(
        self, api_keys: AsyncIterator[Annotated[str, pydantic.Field(pattern="^v2_")]]
    ) -> None:
        async for _ in api_keys:
            pass


@rpcfw.service("tests.Shop")
class Shop:
    def __init__(self, fraud: Fraud, api_key: Any) -> None:
        self._fraud, self._api_key = fraud, api_key

    async def buy(self) -> None:
        await self._fraud.check(self._api_key, 5)

    async def buy_all(self) -> None:
        async def api_keys() -> AsyncIterator[str]:
            yield self._api_key

        await self._fraud.check_all(api_keys())


async def error_of_shop(api_key: Any, query: str = "", method: str = "buy", **options: Any) -> RpcError:
    async with (
        rpcfw.serve(Fraud(), protocols=[Grpc(reflection=False)]) as fraud,
        rpcfw.connect(f"{fraud.endpoint.address}{query}", **options) as backend,
        rpcfw.serve(Shop(backend.stub(Fraud), api_key)) as shop,
        rpcfw.connect(shop.endpoint) as client,
    ):
        with pytest.raises(RpcError) as caught:
            await getattr(client.stub(Shop), method)()
    return caught.value


@pytest.mark.parametrize("options", [{}, {"retry": None}])
@pytest.mark.parametrize("query", ["", "?protocol=grpc"])
@pytest.mark.parametrize("api_key", ["v1_secret", ["v2_secret"]], ids=["constraint", "type"])
async def test_a_caller_does_not_see_an_argument_that_a_backend_rejects(api_key, query, options, caplog):
    error = await error_of_shop(api_key, query, **options)
    assert error.message == "tests.Shop/buy: a downstream call failed; see the server's log for details"
    assert (error.code, error.executed, error.details) == (Code.INVALID_ARGUMENT, True, {})
    assert "api_key" in caplog.text


@pytest.mark.parametrize("query", ["", "?protocol=grpc"])
async def test_an_invalid_argument_that_the_method_of_a_backend_reports_is_forwarded(query):
    assert (await error_of_shop("v2_secret", query)).message == "5 cents are too few"


@pytest.mark.parametrize("query", ["", "?protocol=grpc"])
@pytest.mark.parametrize("api_key", ["v1_secret", ["v2_secret"]], ids=["constraint", "type"])
async def test_a_caller_does_not_see_a_stream_item_that_a_backend_rejects(api_key, query, caplog):
    error = await error_of_shop(api_key, query, "buy_all")
    assert error.message == "tests.Shop/buy_all: a downstream call failed; see the server's log for details"
    assert "a downstream call failed: INVALID_ARGUMENT" in caplog.text
