"""How declared and undeclared errors reach the caller and the log."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

import rpcfw
from rpcfw import Code, RpcError
from tests.server.computing import Computing, Lost, OutOfStock, SoldOut
from tests.support.harness import QUIET


@rpcfw.service("tests.Store")
class Store:
    @rpcfw.method(raises=[OutOfStock, LookupError, ValueError])
    async def sell(self, how: str) -> None:
        raise {
            "subclass": SoldOut("pen", 3),
            "undeclared": Lost("at sea"),
            "key": KeyError("pen", 3),
            "text": UnicodeDecodeError("utf-8", b"secret\xff", 6, 7, "no text"),
        }[how]


@pytest_asyncio.fixture
async def client() -> AsyncIterator[rpcfw.Client]:
    async with (
        rpcfw.serve(Store(), Computing(), limits=QUIET) as server,
        rpcfw.connect(server.endpoint, timeout_s=30) as client,
    ):
        yield client


@pytest.fixture
def stub(client: rpcfw.Client) -> Any:
    return client.stub(Store)


async def test_a_subclass_of_a_declared_error_arrives_as_that_with_its_fields_alone(
    client: rpcfw.Client, stub: Any
) -> None:
    computing: Any = client.stub(Computing)
    for call in stub.sell("subclass"), computing.sell_out("pen"):
        with pytest.raises(OutOfStock) as caught:
            await call
        assert type(caught.value) is OutOfStock
        assert caught.value.sku == "pen"
        assert not hasattr(caught.value, "supplier")


async def test_a_subclass_of_a_declared_exception_without_fields_arrives_with_plain_arguments(
    stub: Any,
) -> None:
    with pytest.raises(LookupError) as caught:
        await stub.sell("key")
    assert (type(caught.value), caught.value.args) == (LookupError, ("pen", 3))
    with pytest.raises(ValueError, match="can't decode byte 0xff in position 6: no text") as wrong:
        await stub.sell("text")
    assert (type(wrong.value), len(wrong.value.args)) == (ValueError, 1)


@pytest.mark.slow
async def test_the_log_says_how_to_declare_an_error_that_was_meant_for_the_caller(
    client: rpcfw.Client, stub: Any, caplog: pytest.LogCaptureFixture
) -> None:
    computing: Any = client.stub(Computing)
    for call in stub.sell("undeclared"), computing.lose("at sea"):
        caplog.clear()
        with pytest.raises(RpcError) as caught:
            await call
        assert caught.value.code is Code.UNKNOWN
        (record,) = caplog.records
        assert record.getMessage().endswith(
            "failed: Lost: where='at sea'; to send it to the caller, declare it in the interface: "
            "@rpcfw.method(raises=[Lost])"
        )
