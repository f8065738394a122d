"""Any exception in a handler fails only its own call."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys
from tests.support.harness import QUIET, Harness, until

PATIENCE_S = 20


class Ended(BaseException):
    """As libraries have them that want to pass every `except Exception`."""


RAISED: dict[str, BaseException] = {
    "StopIteration": StopIteration("empty"),
    "StopAsyncIteration": StopAsyncIteration(),
    "GeneratorExit": GeneratorExit(),
    "SystemExit": SystemExit(2),
    "Ended": Ended(),
    "CancelledError": concurrent.futures.CancelledError(),
    "KeyError": KeyError("x"),
}
NAMED_DIFFERENTLY = {
    ("on_loop", "StopIteration"): "RuntimeError",  # a coroutine turns it into this itself
    ("inline", "StopIteration"): "RuntimeError",
    ("stream", "StopIteration"): "RuntimeError",
    ("stream", "StopAsyncIteration"): "RuntimeError",
}


@rpcfw.service("tests.Leaving")
class Leaving:
    """Raises what it is told, wherever a handler can run."""

    def in_thread(self, what: str) -> int:
        raise RAISED[what]

    @rpcfw.method(offload="none")
    def inline(self, what: str) -> int:
        raise RAISED[what]

    async def on_loop(self, what: str) -> int:
        raise RAISED[what]

    async def stream(self, what: str) -> AsyncIterator[int]:
        yield 1
        raise RAISED[what]

    async def number(self) -> int:
        return 7

    @rpcfw.method(oneway=True)
    async def tell(self, what: str) -> None:
        raise RAISED[what]


async def first_error(stub: Any, where: str, what: str) -> RpcError:
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(RpcError) as caught:
            if where == "stream":
                async for _ in stub.stream(what):
                    pass
            else:
                await getattr(stub, where)(what)
    return caught.value


@pytest.mark.slow_cases
@pytest.mark.both_loops
@pytest.mark.parametrize("remembering", [False, True], ids=["plain", "in a task of a middleware"])
@pytest.mark.parametrize("where", ["in_thread", "inline", "on_loop", "stream"])
async def test_any_exception_in_a_handler_ends_only_its_call(
    where: str, remembering: bool, caplog: pytest.LogCaptureFixture
) -> None:
    harness = Harness("tcp")
    server = await harness.serve(Leaving(), middleware=[IdempotencyCache()] if remembering else [])
    client = harness.connect(server, middleware=[IdempotencyKeys()] if remembering else [], timeout_s=None)
    stub: Any = client.stub(Leaving)
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)  # of tasks that end so
    for what in RAISED:
        caplog.clear()
        error = await first_error(stub, where, what)
        name = NAMED_DIFFERENTLY.get((where, what), what)
        assert (error.code, name in error.message) == (Code.UNKNOWN, True), error
        assert f"tests.Leaving/{where} failed: {name}" in caplog.text
        await until(lambda: server.running == 0)
        assert await stub.number() == 7
    await harness.close()


async def test_sys_exit_in_a_call_by_datagram_ends_nothing_but_that(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        rpcfw.serve(Leaving(), listen=["udp://127.0.0.1:0"], limits=QUIET) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = client.stub(Leaving)
        await stub.tell("SystemExit")
        await until(lambda: "tests.Leaving/tell failed: SystemExit: 2" in caplog.text)
        await stub.tell("KeyError")
        await until(lambda: "tests.Leaving/tell failed: KeyError: 'x'" in caplog.text)
        await until(lambda: server.running == 0)
