"""Shutdown of server processes, for each way to signal them and with misbehaving handlers."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import rpcfw
from rpcfw.generic import generic_stub
from tests.cli.conftest import Running, Start

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")
WORKERS = ("--workers", "2")
NOW = "0.05"
JOBS = """
import asyncio
import rpcfw

def read(fifo):
    with open(fifo) as file:
        return file.read()

@rpcfw.service
class Jobs:
    async def wait(self, fifo: str) -> str:
        print("begun")
        return await asyncio.to_thread(read, fifo)

    async def block(self, fifo: str) -> str:
        print("begun")
        return read(fifo)

    async def ignore(self, fifo: str) -> str:
        print("begun")
        while True:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                pass

    @rpcfw.method(offload="process")
    def compute(self, fifo: str) -> str:
        print("begun")
        return read(fifo)
"""


@pytest.fixture
def fifo(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Create the FIFO that handlers wait on, and jobs.py, whose output has default pipe buffering."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (folder / "jobs.py").write_text(JOBS)
    os.mkfifo(folder / "fifo")
    yield folder / "fifo"
    os.close(os.open(folder / "fifo", os.O_RDWR))  # unblock any remaining readers


async def call_begun(running: Running, method: str, fifo: Path) -> asyncio.Task[object]:
    endpoint, _ = await asyncio.to_thread(running.serving)

    async def call() -> object:
        async with rpcfw.connect(endpoint, timeout_s=None) as client:
            return await (await generic_stub(client, "Jobs")).call(method, fifo=str(fifo))

    task = asyncio.create_task(call())
    await asyncio.to_thread(running.wait_for, "begun")
    return task


def descendants(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(child) for child in children] + [pid for child in children for pid in descendants(int(child))]


def signal_all(running: Running, number: signal.Signals) -> None:
    """Signal all processes, as a service manager or a terminal does."""
    for pid in [running.process.pid, *descendants(running.process.pid)]:
        os.kill(pid, number)


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "workers", "times"),
    [("wait", (), 2), ("wait", WORKERS, 1), ("wait", WORKERS, 2), ("compute", WORKERS, 2)],
)
@pytest.mark.linux("/proc")
async def test_a_stop_that_signals_every_process_lets_calls_end(
    start: Start, fifo: Path, method: str, workers: tuple[str, ...], times: int
) -> None:
    running = start("run", "jobs.py", *FREE_PORT, *workers)
    call = await call_begun(running, method, fifo)
    for _ in range(times):
        signal_all(running, signal.SIGTERM)
    await asyncio.to_thread(running.wait_for, "SIGTERM: draining")
    await asyncio.to_thread(fifo.write_text, "done")
    assert await call == "done"
    assert await asyncio.to_thread(running.code) == 0
    assert "ended" not in running.text


@pytest.mark.slow
@pytest.mark.linux("/proc")
async def test_ctrl_c_reaches_the_processes_of_handlers_and_lets_their_calls_end(
    start: Start, fifo: Path
) -> None:
    running = start("run", "jobs.py", *FREE_PORT)
    call = await call_begun(running, "compute", fifo)
    signal_all(running, signal.SIGINT)
    await asyncio.to_thread(running.wait_for, "SIGINT: draining 1 call")
    await asyncio.to_thread(fifo.write_text, "done")
    assert await call == "done"
    assert await asyncio.to_thread(running.code) == 0


@pytest.mark.slow
async def test_processes_of_handlers_end_with_their_server(start: Start, fifo: Path) -> None:
    running = start("run", "jobs.py", *FREE_PORT)
    call = await call_begun(running, "compute", fifo)
    running.signal(signal.SIGKILL)
    assert (
        await asyncio.to_thread(running.code) == -signal.SIGKILL
    )  # waits for all processes that share its output
    with pytest.raises(rpcfw.RpcError):
        await call


@pytest.mark.slow
async def test_a_worker_that_is_stopped_individually_is_replaced(start: Start, fifo: Path) -> None:
    running = start("run", "jobs.py", *FREE_PORT, *WORKERS)
    _, pid = await asyncio.to_thread(running.serving)
    await asyncio.to_thread(running.wait_for, "2 workers serve")
    os.kill(pid, signal.SIGTERM)
    line = await asyncio.to_thread(running.wait_for, "restarting in")
    assert f"(pid {pid}) ended with exit code 0" in line
    await asyncio.to_thread(running.serving)


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("workers", [(), WORKERS])
@pytest.mark.linux("/proc")
def test_a_signal_during_the_import_ends_the_process(
    start: Start, fifo: Path, number: signal.Signals, workers: tuple[str, ...]
) -> None:
    (fifo.parent / "slow.py").write_text("print('importing', flush=True)\nopen('fifo').read()\n")
    running = start("run", "slow.py", *FREE_PORT, *workers)
    running.wait_for("importing")
    signal_all(running, number)
    assert running.code() == 0
    assert "Traceback" not in running.text


@pytest.mark.slow
def test_signal_handlers_are_installed_before_the_target_is_imported(start: Start, folder: Path) -> None:
    # PID 1 of a container receives only the signals for which it has a handler.
    (folder / "shown.py").write_text(
        "import signal\nprint([signal.getsignal(n) for n in (signal.SIGTERM, signal.SIGINT)], flush=True)\n"
    )
    line = start("run", "shown.py", *FREE_PORT).wait_for("[")
    assert len(re.findall("bound method", line)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["--uvloop", "--no-uvloop"])
async def test_a_second_ctrl_c_ends_a_process_whose_loop_is_blocked(
    start: Start, fifo: Path, loop: str
) -> None:
    running = start("run", "jobs.py", *FREE_PORT, loop)
    call = await call_begun(running, "block", fifo)
    running.signal(signal.SIGINT)
    await asyncio.to_thread(running.wait_for, "SIGINT: draining 1 call")
    running.signal(signal.SIGINT)
    assert await asyncio.to_thread(running.code) == 130
    with pytest.raises(rpcfw.RpcError):
        await call


@pytest.mark.long_cases
@pytest.mark.parametrize("method", ["block", "ignore", "wait", "compute"])
@pytest.mark.slow
async def test_no_handler_keeps_the_process_beyond_the_grace(start: Start, fifo: Path, method: str) -> None:
    running = start("run", "jobs.py", *FREE_PORT, "--grace", NOW)
    call = await call_begun(running, method, fifo)
    running.signal(signal.SIGINT)
    assert await asyncio.to_thread(running.code) == 0
    with pytest.raises(rpcfw.RpcError):
        await call


@pytest.mark.slow
@pytest.mark.parametrize(("method", "workers"), [("wait", ()), ("compute", WORKERS)])
async def test_handler_output_is_not_buffered_in_a_pipe(
    start: Start, fifo: Path, method: str, workers: tuple[str, ...]
) -> None:
    running = start("run", "jobs.py", *FREE_PORT, *workers)
    call = await call_begun(running, method, fifo)  # waits for the handler's output
    await asyncio.to_thread(fifo.write_text, "done")
    assert await call == "done"


FACTORY = """
import contextlib

@contextlib.asynccontextmanager
async def create():
    yield Jobs()
    print("closed")
"""


@pytest.mark.long
async def test_a_factory_outlives_a_cancelled_pool_call(start: Start, fifo: Path) -> None:
    source = JOBS.replace("return file.read()", "print(file.read())") + FACTORY
    (fifo.parent / "jobs.py").write_text(source)
    running = start("run", "jobs.py:create", *FREE_PORT, "--grace", "60")
    call = await call_begun(running, "compute", fifo)
    call.cancel()
    await asyncio.wait([call])
    running.signal(signal.SIGTERM)
    await asyncio.to_thread(running.wait_for, "SIGTERM: draining")
    await asyncio.sleep(0.2)  # gives the factory time to exit too early
    await asyncio.to_thread(fifo.write_text, "computed")
    assert await asyncio.to_thread(running.code) == 0
    assert running.text.index("computed") < running.text.index("closed")
