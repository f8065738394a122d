"""Threads get the grace period, and `atexit` hooks run whether or not they finish."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.cli.conftest import Running, Start

pytestmark = pytest.mark.slow

APP = """
import asyncio, atexit, concurrent.futures, threading
import rpcfw

atexit.register(lambda: print("hook ran in", threading.current_thread().name))
pool = concurrent.futures.ThreadPoolExecutor(thread_name_prefix="jobs")

def job():
    with open("fifo") as fifo:
        print("job", fifo.read())

@rpcfw.service
class App:
    async def ping(self) -> None: ...

def idle():
    threading.Thread(target=threading.Event().wait).start()
    return App()

def busy():
    pool.submit(job)
    return App()

def blocked():
    asyncio.get_running_loop().run_in_executor(None, job)
    return App()
"""


def stopped(start: Start, folder: Path, name: str, grace: str) -> Running:
    (folder / "app.py").write_text(APP)
    os.mkfifo(folder / "fifo")
    running = start("run", f"app.py:{name}", "--listen", "tcp://127.0.0.1:0", "--grace", grace)
    running.serving()
    running.signal(signal.SIGINT)
    return running


@pytest.mark.parametrize(("name", "thread"), [("idle", "MainThread"), ("blocked", "")])
def test_exit_hooks_run_although_a_thread_never_ends(
    start: Start, folder: Path, name: str, thread: str
) -> None:
    running = stopped(start, folder, name, "0")
    assert running.code() == 0
    assert running.text.count(f"hook ran in {thread}") == 1
    assert "Traceback" not in running.text


def test_a_thread_pool_job_gets_the_grace_period(start: Start, folder: Path) -> None:
    running = stopped(start, folder, "busy", "600")
    running.wait_for("for threads to finish: jobs_0")
    (folder / "fifo").write_text("done")
    assert running.code() == 0
    assert running.lines[-2:] == ["job done", "hook ran in MainThread"]


def test_a_failed_import_ends_the_process_although_it_has_started_a_thread(
    start: Start, folder: Path
) -> None:
    (folder / "app.py").write_text(f"{APP}\nidle()\nraise KeyError('DATABASE_URL')")
    running = start("run", "app.py")
    assert running.code() == 1
    assert "DATABASE_URL" in running.text
    assert "hook ran in MainThread" in running.lines


def test_a_second_signal_ends_the_wait_for_threads(start: Start, folder: Path) -> None:
    running = stopped(start, folder, "idle", "600")
    running.wait_for("for threads to finish")
    running.signal(signal.SIGINT)
    assert running.code() == 130


@pytest.mark.parametrize("options", [(), ("--workers", "2")])
def test_files_that_the_application_leaves_open_are_flushed(start: Start, folder: Path, options) -> None:
    (folder / "app.py").write_text(f"{APP}\naudit = open('audit.log', 'a')\naudit.write('started')")
    running = start("run", "app.py:App", "--listen", "tcp://127.0.0.1:0", *options)
    running.serving()
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert (folder / "audit.log").read_text().startswith("started")
