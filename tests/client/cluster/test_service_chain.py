"""Circuit breakers in a chain of real processes, while a backend hangs and recovers.

On a busy machine any call can time out, so each step repeats its calls until it sees the expected state.
"""

import asyncio
import contextlib
import re

import pytest

import rpcfw
from tests.client.cluster.chain import (
    FAILURES_TO_OPEN,
    FOREVER_S,
    READY,
    Backend,
    DefaultFront,
    Front,
    Middle,
)
from tests.faults.processes import PATIENCE_S, Server, running

pytestmark = [pytest.mark.slow, pytest.mark.both_loops]

TIMEOUT_S = 1.0
HANGING_CALLS = 30
"""`FailureRatio` needs 20 calls. The others are a margin for a busy machine."""


async def connect_patiently(stack, url, interface):
    """Return a stub whose calls outlast the pauses of a busy machine."""
    patient = rpcfw.ClusterOptions(attempt_s=PATIENCE_S, wait_s=PATIENCE_S, heartbeat_s=PATIENCE_S)
    client = rpcfw.connect(url, timeout_s=PATIENCE_S, retry=None, cluster=patient)
    await stack.enter_async_context(client)
    return client.stub(interface)


async def result_of(call):
    """Return the result of a call, or its error as text."""
    try:
        return await call
    except rpcfw.RpcError as error:
        return str(error)


class Chain:
    """The front, the middle and two backends: `near`, which can hang, and `far`. All use the test's kind of loop."""

    def __init__(self, stack, handler):
        self._stack = stack
        self._handler = handler

    async def start(self):
        self.near_url, self.near = await self._start(Backend, "backend", "near")
        self.far_url, _ = await self._start(Backend, "backend", "far")
        middle_url, self.middle = await self._start(Middle, "middle")
        _, self.front = await self._start(Front, "front", middle_url)

    async def _start(self, interface, *arguments):
        loop_name = type(asyncio.get_running_loop()).__module__.partition(".")[0]
        process = Server(["-m", "tests.client.cluster.chain", loop_name, *arguments], READY)
        await self._stack.enter_async_context(running([process]))
        url = process.ready_line.removeprefix(READY)
        return url, await connect_patiently(self._stack, url, interface)

    async def call(self, timeout_s):
        """Return the name of the backend that replied, or the error."""
        return await result_of(getattr(self.front.with_options(timeout_s=timeout_s), self._handler)())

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

    # The timeouts are equal, as they are by default, so the inherited deadline never expires later.
    for backends, result_while_open in [([near], "UNAVAILABLE"), ([near, far], "far")]:
        await chain.middle.connect(backends, timeout_s=TIMEOUT_S)
        await chain.expect("near", breaker="closed")
        await chain.near.set_hanging(True)
        await chain.expect(result_while_open, breaker="open")
        await chain.near.set_hanging(False)
        await chain.expect("near", breaker="closed")


async def start_with_rpcfw_run(stack, service):
    """Start a service with no option except a free port, and return its URL and a stub."""
    target = f"{service.__module__}:{service.__name__}"
    process = Server(["-m", "rpcfw", "run", target, "--listen", "tcp://127.0.0.1:0"], "serving")
    await stack.enter_async_context(running([process]))
    url = re.search(r"tcp://127\.0\.0\.1:\d+", process.ready_line)[0]
    return url, await connect_patiently(stack, url, service)


async def test_a_hanging_backend_opens_the_breaker_under_rpcfw_run_with_default_timeouts():
    """On uvloop, whose clock counts milliseconds, an inherited deadline usually equals the call's own.

    A single round of timeouts must open the breaker. Further rounds would hide that only some of them count.
    """
    async with contextlib.AsyncExitStack() as stack:
        backend_url, backend = await start_with_rpcfw_run(stack, Backend)
        middle_url, middle = await start_with_rpcfw_run(stack, Middle)
        front_url, front = await start_with_rpcfw_run(stack, DefaultFront)
        await middle.connect_with_defaults(backend_url)
        await front.connect(middle_url)
        caller = (await stack.enter_async_context(rpcfw.connect(front_url))).stub(DefaultFront)
        async with asyncio.timeout(PATIENCE_S):
            while await result_of(caller.get()) != "backend":
                await asyncio.sleep(0.02)

        await backend.set_hanging(True)
        calls = []
        for _ in range(HANGING_CALLS):
            calls.append(asyncio.create_task(result_of(caller.get())))
            await asyncio.sleep(
                0.02
            )  # in a burst, the calls would wait for each other, and few deadlines would tie
        results = await asyncio.gather(*calls)

        # The middle has its own timers, which may fire after those of the caller.
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PATIENCE_S
        while not (changes := await middle.breaker_changes(backend_url)):
            assert loop.time() < deadline, f"the breaker is still closed after {results}"
            await asyncio.sleep(0.02)
        assert "-> open" in changes[0]

        hung_calls = await backend.hung_calls()
        assert "UNAVAILABLE" in await result_of(caller.get())
        assert await backend.hung_calls() == hung_calls
