"""A dropped proxy is released without the cycle collector, however its last call has ended."""

import asyncio
import contextlib
import gc
import logging
import time
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Code, Ref, RpcError
from rpcfw.middleware import Hedge, IdempotencyCache, IdempotencyKeys, Retry
from tests.references.files import Locked, stream_of, until

remote = rpcfw.method(raises=[Locked], idempotent=True)


def outcome(ending):
    if ending == "declared":
        raise Locked("test")
    if ending == "bug":
        raise KeyError(ending)
    if ending == "unavailable":
        raise RpcError(Code.UNAVAILABLE, "try again")
    return object() if ending == "bad result" else 1


@rpcfw.service
class Peer:
    async def make(self) -> Ref["Peer"]:
        return Peer()

    @remote
    async def unary(self, peers: list[Ref["Peer"]], ending: str) -> int:
        if ending == "deadline":
            await asyncio.Event().wait()
        return outcome(ending)

    @remote
    def thread(self, peers: list[Ref["Peer"]], ending: str) -> int:
        return outcome(ending)

    @remote
    async def upload(self, peers: AsyncIterator[Ref["Peer"]], ending: str) -> int:
        return await self.unary([peer async for peer in peers], ending)

    @remote
    async def stream(self, peers: list[Ref["Peer"]], ending: str) -> AsyncIterator[int]:
        yield await self.unary(peers, ending)


@pytest.fixture(autouse=True)
def without_collector():
    gc.disable()
    logging.disable()  # pytest keeps the records, and their tracebacks
    yield
    logging.disable(logging.NOTSET)
    gc.enable()


def with_keys(handler):
    """Add keys to the calls of idempotent methods too."""
    return lambda call: handler(IdempotencyKeys().with_key(call))


def start(stub, proxy, case, as_stream):
    target, kind, ending = case
    peers = [proxy, Peer(), *([5] if ending == "bad reference" else [])]
    timeout_s = 0.005 if ending == "deadline" else 30.0
    method = getattr((proxy if target == "proxy" else stub).with_options(timeout_s=timeout_s), kind)
    return method(
        as_stream(peers) if kind == "upload" else peers, object() if ending == "bad argument" else ending
    )


async def call(stub, case):
    with contextlib.suppress(RpcError, Locked):
        result = start(stub, await stub.make(), case, stream_of)
        await (anext(result) if case[1] == "stream" else result)


def call_blocking(stub, case):
    with contextlib.suppress(RpcError, Locked):
        result = start(stub, stub.make(), case, iter)
        if case[1] == "stream":
            next(result)


ENDINGS = ["result", "bug", "unavailable", "bad result", "bad argument", "bad reference", "deadline"]
SETUPS = {
    "plain": lambda: ({}, {}),
    "blocking": lambda: ({}, {}),
    "retry": lambda: ({}, {"middleware": [Retry(2, first_wait_s=0.001)]}),
    "hedge": lambda: ({}, {"middleware": [Hedge(after_s=0.001)]}),
    "cache": lambda: ({"middleware": [IdempotencyCache()]}, {"middleware": [with_keys]}),
    "cluster": lambda: ({}, {"cluster": rpcfw.ClusterOptions()}),
    "observed": lambda: ({"observers": [rpcfw.Observer()]}, {"observers": [rpcfw.Observer()]}),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "ending", ["declared", *(pytest.param(each, marks=pytest.mark.long) for each in ENDINGS)]
)
@pytest.mark.parametrize("kind", ["unary", "thread", "upload", "stream"])
@pytest.mark.parametrize("target", ["stub", "proxy"])
@pytest.mark.parametrize("setup", SETUPS)
async def test_both_sides_release_their_proxies(setup, target, kind, ending):
    serving, options = SETUPS[setup]()
    async with rpcfw.serve(Peer(), **serving) as server, contextlib.AsyncExitStack() as stack:
        if setup == "blocking":
            client = rpcfw.blocking.connect(server.endpoint, retry=None)
            stack.push_async_callback(asyncio.to_thread, client.close)
            await asyncio.to_thread(call_blocking, client.stub(Peer), (target, kind, ending))
        else:
            client = await stack.enter_async_context(rpcfw.connect(server.endpoint, retry=None, **options))
            await call(client.stub(Peer), (target, kind, ending))
        await until(lambda: not server.references and not server._references.held)


@pytest.mark.both_loops(uvloop="scenarios")
async def test_the_first_call_on_a_proxy_times_out_while_its_tunnel_opens():
    async def time_out(proxy):
        asyncio.get_running_loop().call_soon(time.sleep, 0.02)  # noqa: TID251  # blocks the loop
        with contextlib.suppress(RpcError):
            await proxy.with_options(timeout_s=0.01).unary([], "deadline")

    async with rpcfw.serve(Peer()) as server, rpcfw.connect(server.endpoint) as client:
        await time_out(await client.stub(Peer).make())
        await until(lambda: not server.references)


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.parametrize("failure", ["retry", "source"])
async def test_a_proxy_is_released_after_an_observed_retry_or_a_failed_upload(failure):
    async def failing():
        yield Peer()
        raise OSError

    async def use(proxy):
        with contextlib.suppress(RpcError, OSError):
            await (
                proxy.unary([], "unavailable") if failure == "retry" else proxy.upload(failing(), "result")
            )

    options = {"observers": [rpcfw.Observer()], **SETUPS["retry"]()[1]} if failure == "retry" else {}
    async with rpcfw.serve(Peer()) as server, rpcfw.connect(server.endpoint, **options) as client:
        await use(await client.stub(Peer).make())
        await until(lambda: not server.references, 10.0)
