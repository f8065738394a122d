"""Circuit breakers in a chain of real processes, while a backend hangs and recovers.

On a busy machine any call can time out, so each step repeats its calls until it sees the expected state.
"""

import asyncio
import contextlib

import pytest

import rpcfw
from tests.client.cluster.chain import FAILURES_TO_OPEN, FOREVER_S, READY, Backend, Front, Middle
from tests.faults.processes import PATIENCE_S, Server, running

TIMEOUT_S = 1.0


class Chain:
    """The front, the middle and two backends: `near`, which can hang, and `far`."""

    def __init__(self, stack, handler):
        self._stack = stack
        self._handler = handler

    async def start(self):
        self.near_url, self.near = await self._start(Backend, "backend", "near")
        self.far_url, _ = await self._start(Backend, "backend", "far")
        middle_url, self.middle = await self._start(Middle, "middle")
        _, self.front = await self._start(Front, "front", middle_url)

    async def _start(self, interface, *arguments):
        process = Server(["-m", "tests.client.cluster.chain", *arguments], READY)
        await self._stack.enter_async_context(running([process]))
        url = process.ready_line.removeprefix(READY)
        patient = rpcfw.ClusterOptions(attempt_s=PATIENCE_S, wait_s=PATIENCE_S, heartbeat_s=PATIENCE_S)
        client = rpcfw.connect(url, timeout_s=PATIENCE_S, retry=None, cluster=patient)
        await self._stack.enter_async_context(client)
        return url, client.stub(interface)

    async def call(self, timeout_s):
        """Return the name of the backend that replied, or the error."""
        try:
            return await getattr(self.front.with_options(timeout_s=timeout_s), self._handler)()
        except rpcfw.RpcError as error:
            return str(error)

    async def call_until(self, is_done, timeout_s=TIMEOUT_S):
        """Send batches of calls until `is_done` accepts the results of one."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PATIENCE_S
        while True:
            results = await asyncio.gather(*(self.call(timeout_s) for _ in range(FAILURES_TO_OPEN)))
            if await is_done(results):
                return
            assert loop.time() < deadline, f"results: {results}, breaker: {await self.breaker_changes()}"
            await asyncio.sleep(0.02)

    async def expect(self, result, breaker):
        """Call until all results of a batch contain `result`, and the breaker of `near` is in the given state."""

        async def is_done(results):
            changes = await self.breaker_changes() or ["-> closed"]
            return f"-> {breaker}" in changes[-1] and all(result in each for each in results)

        await self.call_until(is_done)

    async def breaker_changes(self):
        return await self.middle.breaker_changes(self.near_url)


@pytest.fixture(params=["get_async", "get_sync"])
async def chain(request):
    async with contextlib.AsyncExitStack() as stack:
        chain = Chain(stack, request.param)
        await chain.start()
        yield chain


@pytest.mark.slow
async def test_a_hanging_backend_opens_the_breaker_but_an_impatient_caller_does_not(chain):
    near = f"{chain.near_url}?zone=near"
    far = f"{chain.far_url}?zone=far"

    async def many_calls_hung(_):
        return await chain.near.hung_calls() >= 3 * FAILURES_TO_OPEN or await chain.breaker_changes()

    # The caller waits for far less than half of the middle's own timeout.
    await chain.middle.connect([near], timeout_s=FOREVER_S)
    await chain.expect("near", breaker="closed")
    await chain.near.set_hanging(True)
    await chain.call_until(many_calls_hung, timeout_s=0.2)
    await chain.near.set_hanging(False)
    await chain.expect("near", breaker="closed")
    assert await chain.breaker_changes() == []

    # The timeouts are equal, as they are by default, so the inherited deadline always expires first.
    for backends, result_while_open in [([near], "UNAVAILABLE"), ([near, far], "far")]:
        await chain.middle.connect(backends, timeout_s=TIMEOUT_S)
        await chain.expect("near", breaker="closed")
        await chain.near.set_hanging(True)
        await chain.expect(result_while_open, breaker="open")
        await chain.near.set_hanging(False)
        await chain.expect("near", breaker="closed")
