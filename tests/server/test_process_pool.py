"""The process pool: when its processes start, and what happens if one of them or the server dies."""

import asyncio
import gc
import multiprocessing
import os
import subprocess
import sys
import threading
from concurrent.futures import BrokenExecutor
from pathlib import Path

import pytest

from rpcfw._server.executors import Executors
from rpcfw._server.processes.pool import ProcessPool
from rpcfw._server.processes.worker import PoolProcess
from tests.server.pooled import work

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]


@pytest.fixture
def pool():
    pool = ProcessPool(2)
    yield pool
    pool.kill()
    pool.join()


def test_calls_in_sequence_use_one_process_even_if_they_fail(pool):
    pid = pool.submit(os.getpid).result(60)
    with pytest.raises(RuntimeError, match="SystemExit: 3"):
        pool.submit(sys.exit, 3).result(60)
    with pytest.raises(TypeError, match="pickle"):
        pool.submit(id, threading.Lock()).result(60)
    assert {pool.submit(os.getpid).result(60) for _ in range(50)} == {pid}


def test_a_dead_process_fails_the_running_and_queued_calls(pool, tmp_path):
    running = pool.submit(work, str(tmp_path))
    dying, queued = pool.submit(os._exit, 1), pool.submit(work, str(tmp_path))
    for call in (running, dying, queued):
        assert isinstance(call.exception(60), BrokenExecutor)
    with pytest.raises(BrokenExecutor):
        pool.submit(int)


def test_a_process_that_dies_at_its_start_fails_a_large_call(pool, monkeypatch):
    start = PoolProcess.start
    monkeypatch.setattr(PoolProcess, "start", lambda process: (start(process), process.kill()))
    assert isinstance(pool.submit(len, bytes(1 << 22)).exception(60), BrokenExecutor)


@pytest.mark.posix("SIGSTOP")
def test_a_process_that_is_still_starting_delays_neither_a_call_nor_the_end(pool, tmp_path, monkeypatch):
    from signal import SIGSTOP

    pid, start = pool.submit(os.getpid).result(60), PoolProcess.start
    monkeypatch.setattr(PoolProcess, "start", lambda process: (start(process), os.kill(process.pid, SIGSTOP)))
    monkeypatch.setattr("rpcfw._server.processes.worker.KILL_S", 0.1)
    pool.submit(work, str(tmp_path))
    queued = pool.submit(os.getpid)
    (tmp_path / "gate").touch()
    assert queued.result(60) == pid
    pool.close()
    pool.join()


async def test_the_pool_of_a_collected_server_ends():
    executors = Executors(1, 1)
    pool = executors.processes()
    pid = await asyncio.wrap_future(pool.submit(os.getpid))
    del executors
    gc.collect()
    await pool.wait_for_exit()
    assert pid not in [each.pid for each in multiprocessing.active_children()]


KILLED_SERVER = """
import os, sys, time
from rpcfw._server.processes.worker import wait_for_pool
from rpcfw._server.processes.pool import ProcessPool
from tests.server.pooled import work

pool = ProcessPool(2)
for each in [pool.submit(wait_for_pool) for _ in range(2)]:
    each.result()
pool.submit(work, sys.argv[1])
while not os.path.exists(sys.argv[1] + "/started"):
    time.sleep(0.01)
print("one is busy", flush=True)
time.sleep(60)
"""


def test_busy_and_idle_processes_exit_if_the_server_is_killed(tmp_path):
    command = [sys.executable, "-c", KILLED_SERVER, tmp_path]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline().strip() == b"one is busy"
            server.kill()
            _, errors = server.communicate(timeout=40)  # the processes inherit both pipes
        finally:
            (tmp_path / "gate").touch()
    assert b"Traceback" not in errors
