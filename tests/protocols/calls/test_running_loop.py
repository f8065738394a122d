"""A stub knows whether it is called on its client's loop."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.testing import Simulation, simulate
from tests.support.contract import Contract, Service
from tests.support.harness import Harness

ROOT = Path(__file__).parents[3]
NAMED = 100
"""So many calls of a stub take the slow path."""
pytestmark = pytest.mark.both_loops


async def used(tcp_harness: Harness) -> Contract:
    """A stub that has been called often."""
    stub = tcp_harness.connect(await tcp_harness.serve(Service())).stub(Contract)
    for _ in range(NAMED):
        await stub.nothing()
    return stub


def in_thread(run: Callable[[], object]) -> BaseException | None:
    """Return the exception raised in a thread, if any."""
    caught: list[BaseException] = []

    def catch() -> None:
        try:
            run()
        except BaseException as error:
            caught.append(error)

    thread = threading.Thread(target=catch)
    thread.start()
    thread.join()
    return caught[0] if caught else None


async def test_a_thread_is_rejected_while_the_loop_runs(tcp_harness: Harness) -> None:
    stub = await used(tcp_harness)

    async def call() -> None:
        await stub.nothing()

    error = in_thread(lambda: asyncio.run(call()))
    assert isinstance(error, RpcError)
    assert (error.code, error.executed) == (Code.FAILED_PRECONDITION, False)
    assert isinstance(in_thread(stub.nothing), RuntimeError), "there is no loop at all"
    await stub.nothing()


def test_loops_of_one_thread_are_distinguished_and_a_stopped_loop_runs_nothing() -> None:
    first, second = asyncio.new_event_loop(), asyncio.new_event_loop()

    async def begin() -> tuple[Contract, Harness]:
        harness = Harness("mem")
        return await used(harness), harness

    async def call(stub: Contract) -> None:
        await stub.nothing()

    stub, harness = first.run_until_complete(begin())
    try:
        with pytest.raises(RpcError, match="another event loop"):
            second.run_until_complete(call(stub))
        with pytest.raises(RuntimeError, match="no running event loop"):
            _ = stub.nothing()
        first.run_until_complete(call(stub))
        assert in_thread(lambda: first.run_until_complete(call(stub))) is None, (
            "a loop may move to another thread"
        )
        first.run_until_complete(call(stub))
    finally:
        first.run_until_complete(harness.close())
        first.close()
        second.close()


FORKED = """
import asyncio, os
import rpcfw
from tests.support.contract import Contract, Service

async def main():
    async with rpcfw.serve(Service()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Contract)
        for _ in range(200):
            await stub.nothing()
        if os.fork() == 0:
            try:
                stub.nothing()
            except RuntimeError as error:
                print(error, flush=True)
            os._exit(0)
        os.wait()
        await stub.nothing()

asyncio.run(main())
"""


@pytest.mark.slow
async def test_a_process_that_was_forked_by_a_handler_has_no_loop() -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-W", "ignore", "-c", FORKED, cwd=ROOT, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert output.decode().split() == ["no", "running", "event", "loop"]


def test_a_simulated_thread_has_no_running_loop() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with rpcfw.serve(Service()) as server, rpcfw.connect(server.endpoint) as client:
            stub = client.stub(Contract)
            for _ in range(NAMED):
                await stub.nothing()
            with pytest.raises(RuntimeError, match="no running event loop"):
                await asyncio.to_thread(stub.nothing)

    simulate(scenario)
