"""`rpcfw run --workers`: one port, several processes, and none of them left behind."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import types
import uuid
from pathlib import Path
from typing import Any

import pytest

from rpcfw import RpcError, connect, service, with_options
from rpcfw._cli.serve.run import RunOptions
from rpcfw._cli.serve.supervisor import MAX_FAILED_STARTS, Supervisor
from rpcfw._cli.serve.worker_messages import Order, WorkerStatus
from rpcfw._cli.serve.worker_process import WorkerProcess
from rpcfw.middleware import IdempotencyKeys
from rpcfw.probes import Check, Probes
from tests.cli.conftest import GUARDED, OPENING, TIMEOUT_S, Rpcfw, Running, Start

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")


def serving(running: Running, count: int) -> tuple[str, set[int]]:
    """The one endpoint of all workers, and their pids, once all of them serve."""
    told = [running.serving() for _ in range(count)]
    running.wait_for(f"{count} workers serve")
    running.wait_for("call them: ")
    endpoints = {endpoint for endpoint, _ in told}
    assert len(endpoints) == 1
    return endpoints.pop(), {pid for _, pid in told}


@pytest.mark.slow
def test_workers_share_a_port_and_a_crashed_one_is_replaced_after_a_growing_delay(
    start: Start, rpcfw: Rpcfw
) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--workers", "2")
    endpoint, pids = serving(running, 2)
    assert running.process.pid not in pids
    assert int(rpcfw("call", "shop.Orders.pid", "-e", endpoint).out) in pids
    crashed: list[int] = []
    for _ in range(3):
        assert rpcfw("call", "shop.Orders.crash", "-e", endpoint).code == 3
        line = running.wait_for("was ended by SIGKILL; restarting in")
        number, pid, delay_s = int(line.split()[1]), int(line.split()[3][:-1]), float(line.split()[-2])
        crashed.append(number)
        assert delay_s == 0.1 * 2 ** (crashed.count(number) - 1)
        told, new = running.serving()
        assert told == endpoint
        assert pid in pids
        assert new not in pids
        pids = pids - {pid} | {new}
        assert int(rpcfw("call", "shop.Orders.pid", "-e", endpoint).out) in pids
    assert max(crashed.count(1), crashed.count(2)) > 1  # so that a delay has grown


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_workers_serve_the_server_of_a_module_and_a_signal_drains_them_all(
    folder: Path, start: Start, rpcfw: Rpcfw, number: signal.Signals
) -> None:
    (folder / "guarded.py").write_text(GUARDED)
    running = start("run", "guarded.py:server", "--workers", "2")
    endpoint, _ = serving(running, 2)
    assert "no token" in rpcfw("call", "shop.Orders.pid", "-e", endpoint).err
    running.signal(number)
    assert running.code() == 0
    assert f"{number.name}: draining 2 workers, up to 3 s" in running.text
    assert "ended" not in running.text


@pytest.mark.slow
def test_a_second_signal_ends_draining_workers_and_closes_their_resources(folder: Path, start: Start) -> None:
    (folder / "opening.py").write_text(OPENING)
    running = start("run", "opening.py:create", *FREE_PORT, "--workers", "2")
    endpoint, _ = serving(running, 2)
    caller = start("call", "shop.Orders.forever", "--endpoint", endpoint)
    running.wait_for("waiting")
    running.signal(signal.SIGTERM)
    running.wait_for("SIGTERM: draining")
    running.insist(signal.SIGTERM)
    assert running.code() == 143
    assert "SIGTERM again: stopping" in running.text
    assert running.text.count("closed") == 2
    assert caller.code() == 3


class StubWorker:
    """Ends as it was told to beforehand."""

    def __init__(self, number: int, *, serves: bool) -> None:
        self.number = number
        self.words = [WorkerStatus("", {"Shop": "1.0"}).to_line()] if serves else []

    async def line(self) -> bytes | None:
        return self.words.pop() if self.words else None

    async def ended(self) -> int:
        return 1

    def order(self, order: Order) -> None: ...
    def kill(self) -> None: ...
    def forget(self) -> None: ...


@pytest.mark.parametrize("is_debugging", [False, True])
async def test_a_supervisor_says_when_a_worker_hangs_and_is_not_ready_meanwhile(
    is_debugging: bool,
    virtual_clock: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("RPCFW_DEBUG", str(is_debugging))
    lines: asyncio.Queue[bytes] = asyncio.Queue()
    worker: Any = StubWorker(1, serves=True)
    lines.put_nowait(worker.words.pop())
    worker.line, worker.ended = lines.get, asyncio.Event().wait

    async def begin(number: int, options: RunOptions) -> StubWorker:
        return worker

    monkeypatch.setattr(WorkerProcess, "start", begin)
    supervisor = Supervisor(RunOptions("shop.py"), contextlib.ExitStack())
    running = asyncio.create_task(supervisor.run(types.SimpleNamespace(take_over=lambda: None)))
    probes = Probes(supervisor._group)
    for silent_s, hangs in (9.5, False), (9.5, False), (10.5, not is_debugging):
        await asyncio.sleep(silent_s)
        assert ("has hung for 10 s" in capsys.readouterr().err) is hangs
        assert (Check("service Shop", "") not in probes.ready()) is hangs
        lines.put_nowait(b"")
    await asyncio.sleep(0.5)
    assert ("is responding again" in capsys.readouterr().err) is not is_debugging
    assert Check("service Shop", "") in probes.ready()
    running.cancel()
    await asyncio.wait([running])


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["1", "2"])
def test_debug_mode_ignores_the_worker_timeout(
    rpcfw: Rpcfw, monkeypatch: pytest.MonkeyPatch, workers: str
) -> None:
    started: list[RunOptions] = []
    monkeypatch.setattr("rpcfw._cli.serve.run.run", started.append)
    monkeypatch.setattr("rpcfw._cli.serve.supervisor.run_workers", started.append)
    rpcfw("run", "shop.py", "--workers", workers, "--worker-timeout", "5", RPCFW_DEBUG="1")
    assert [options.worker_timeout_s for options in started] == [None]


def test_worker_timeout_replaces_a_worker_that_hangs(start: Start) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--worker-timeout", "0.5")
    endpoint, pid = running.serving()
    running.wait_for("1 worker serves")  # the timeout applies once the supervisor has seen the worker start
    os.kill(pid, signal.SIGSTOP)
    assert f"(pid {pid}) has not responded for 0.5 s" in running.wait_for("--worker-timeout")
    replaced_at, replacement = running.serving()
    assert (replaced_at, replacement != pid) == (endpoint, True)


async def test_worker_timeout_counts_neither_the_startup_nor_shorter_pauses(
    virtual_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: asyncio.Queue[bytes] = asyncio.Queue()
    killed = asyncio.Event()
    worker: Any = StubWorker(1, serves=True)
    worker.line, worker.ended, worker.kill = lines.get, asyncio.Event().wait, killed.set

    async def begin(number: int, options: RunOptions) -> Any:
        return worker

    monkeypatch.setattr(WorkerProcess, "start", begin)
    options = RunOptions("shop.py", worker_timeout_s=3)
    supervisor = Supervisor(options, contextlib.ExitStack())
    signals: Any = types.SimpleNamespace(take_over=lambda: None)
    running = asyncio.create_task(supervisor.run(signals))
    for silent_s, line in (60, worker.words.pop()), (3.5, b""), (3.5, b""):
        await asyncio.sleep(silent_s)
        lines.put_nowait(line)
    assert not killed.is_set()
    await asyncio.sleep(4.5)
    assert killed.is_set()
    running.cancel()
    await asyncio.wait([running])


@pytest.mark.parametrize("arguments", [("0",), ("nan",), ("5", "--reload")])
def test_an_unusable_worker_timeout_is_rejected(rpcfw: Rpcfw, arguments: tuple[str, ...]) -> None:
    done = rpcfw("run", "shop.py", "--worker-timeout", *arguments)
    assert done.code == 2
    assert "--worker-timeout" in done.err


@pytest.mark.slow
def test_a_stopped_worker_is_named_and_no_other(start: Start) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--workers", "2")
    _, (stopped, _) = serving(running, 2)
    os.kill(stopped, signal.SIGSTOP)
    try:
        assert f"(pid {stopped})" in running.wait_for("has hung")
    finally:
        os.kill(stopped, signal.SIGCONT)
    running.wait_for("is responding again")
    assert running.text.count("has hung") == 1


async def test_a_supervisor_gives_up_when_no_worker_can_start_any_more(
    virtual_clock: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    serving = iter([True])
    started: list[StubWorker] = []

    async def begin(number: int, options: RunOptions) -> StubWorker:
        started.append(StubWorker(number, serves=next(serving, False)))
        return started[-1]

    monkeypatch.setattr(WorkerProcess, "start", begin)
    supervisor = Supervisor(RunOptions("shop.py"), contextlib.ExitStack())
    signals: Any = types.SimpleNamespace(take_over=lambda: None)
    async with asyncio.timeout(60):
        assert await supervisor.run(signals) == 1
    assert len(started) == 1 + MAX_FAILED_STARTS
    assert "ended with exit code 1 during startup; stopping" in capsys.readouterr().err


@pytest.mark.slow
def test_workers_end_when_their_supervisor_is_killed(start: Start) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--workers", "2")
    _, pids = serving(running, 2)
    running.signal(signal.SIGKILL)
    assert running.code() == -signal.SIGKILL  # waits for all processes that share its output
    for pid in pids:
        assert f"the supervisor has exited; worker {pid} is shutting down" in running.text


@pytest.mark.slow
def test_a_worker_ends_even_if_its_supervisor_died_before_it_had_listened(folder: Path) -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        options = json.dumps({"target": "shop.py", "listen": ["tcp://127.0.0.1:0"]})
        worker = subprocess.Popen(
            [sys.executable, "-m", "rpcfw._cli.serve.worker", str(theirs.fileno()), options],
            cwd=folder,
            pass_fds=[theirs.fileno()],
            stderr=subprocess.PIPE,
        )
    try:
        assert ours.recv(1, socket.MSG_PEEK)  # the ready message is sent but still unread
        ours.close()
        assert worker.wait(TIMEOUT_S) == 0
    finally:
        worker.kill()
        worker.communicate()


@pytest.mark.slow
def test_a_target_that_cannot_be_served_ends_the_supervisor_with_its_code(folder: Path, start: Start) -> None:
    (folder / "broken.py").write_text("raise RuntimeError('no database')\n")
    running = start("run", "broken.py", *FREE_PORT, "--workers", "2")
    assert running.code() == 1
    assert "broken.py:1: RuntimeError: no database" in running.text
    assert "ended with exit code 1 during startup; stopping" in running.text


@pytest.mark.parametrize("endpoint", ["unix:///run/shop.sock", "udp://127.0.0.1:0", "mem://shop"])
def test_an_endpoint_that_workers_cannot_share_is_rejected_before_startup(
    rpcfw: Rpcfw, endpoint: str
) -> None:
    done = rpcfw("run", "nothing.py", "--listen", endpoint, "--workers", "2")
    assert (done.code, done.out) == (2, "")
    assert f"{endpoint} cannot be shared by several processes" in done.err


def test_a_taken_port_is_reported_even_where_its_owner_would_share_it(rpcfw: Rpcfw) -> None:
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        done = rpcfw(
            "run", "nothing.py", "--listen", f"tcp://127.0.0.1:{taken.getsockname()[1]}", "--workers", "2"
        )
    assert done.code == 1
    assert "address already in use" in done.err


CACHED = """
import rpcfw
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore

class CustomStore:
    def __getattr__(self, name, store=MemoryIdempotencyStore()):
        return getattr(store, name)

@rpcfw.service
class Payments:
    async def pay(self) -> str:
        return "paid"

server = rpcfw.serve(Payments(), middleware=[IdempotencyCache(store={store})])
"""


@service
class Payments:
    async def pay(self) -> str: ...


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "workers", "is_rejected"),
    [
        ("MemoryIdempotencyStore()", 2, True),
        ("CustomStore()", 2, False),
        ("MemoryIdempotencyStore()", 1, False),
    ],
)
async def test_workers_without_a_shared_store_only_accept_generated_idempotency_keys(
    folder: Path, start: Start, store: str, workers: int, is_rejected: bool
) -> None:
    (folder / "cached.py").write_text(CACHED.format(store=store))
    running = start(
        "run", "cached.py:server", *FREE_PORT, "--workers", str(workers), "--worker-timeout", "60"
    )
    endpoint, _ = running.serving()
    async with connect(endpoint, middleware=[IdempotencyKeys()]) as client:
        payments = client.stub(Payments)
        assert await payments.pay() == "paid"
        keyed = with_options(payments, metadata={":key": str(uuid.uuid4())})
        if is_rejected:
            with pytest.raises(RpcError, match=r"FAILED_PRECONDITION.*RedisIdempotencyStore"):
                await keyed.pay()
            running.wait_for("could run once per worker")
        else:
            assert await keyed.pay() == "paid"


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--http", "--grpc-listen 127.0.0.1:0", "--http --workers 2"])
def test_a_protocol_from_the_command_line_needs_an_idempotency_store(
    folder: Path, start: Start, flags: str
) -> None:
    (folder / "cached.py").write_text(CACHED.format(store="None"))
    running = start("run", "cached.py", *FREE_PORT, *flags.split())
    running.wait_for("needs a store for its IdempotencyCache")
    assert running.process.wait(60) != 0
