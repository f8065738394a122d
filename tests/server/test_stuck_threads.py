"""The log explains threads that hold up calls, or the exit of a blocking server's process."""

import asyncio
import contextlib
import subprocess
import sys
import threading

import pytest

import rpcfw
from tests.docs.pages import ROOT

TIMEOUT_S = 60
PROGRAM = """
import sys, threading, time
import rpcfw, rpcfw.blocking

entered = threading.Event()

@rpcfw.service("Jobs")
class Jobs:
    @rpcfw.method(oneway=True)
    def take(self) -> None:
        entered.set()
        {wait}
        print("finished")

with rpcfw.blocking.serve(Jobs(), grace_s={grace_s}) as server:
    with rpcfw.blocking.connect(server.endpoint, timeout_s=None) as client:
        client.stub(Jobs).take()
    entered.wait()
"""


@rpcfw.service("Jobs")
class Jobs:
    def __init__(self):
        self.entered, self.released = threading.Event(), threading.Event()

    def take(self) -> None:
        self.entered.set()
        self.released.wait(TIMEOUT_S)

    def add(self) -> None: ...

    async def ping(self) -> None: ...


@contextlib.asynccontextmanager
async def occupied():
    """Yield a stub of a server whose only thread waits for a job, and the call that occupies it."""
    jobs = Jobs()
    async with (
        rpcfw.serve(jobs, limits=rpcfw.Limits(threads=1)) as server,
        rpcfw.connect(server.endpoint, timeout_s=TIMEOUT_S) as client,
    ):
        taking = asyncio.ensure_future(client.stub(Jobs).take())
        await asyncio.to_thread(jobs.entered.wait, TIMEOUT_S)
        try:
            yield server, client.stub(Jobs)
        finally:
            jobs.released.set()
            await taking


def about_threads(caplog):
    return [message for message in caplog.messages if "Limits.threads" in message]


async def test_calls_that_time_out_before_they_get_a_thread_are_reported_once(caplog):
    async with occupied() as (server, jobs), asyncio.timeout(TIMEOUT_S):
        while server.running < 4:  # a call may time out before the server has read it
            with pytest.raises(rpcfw.RpcError):
                await rpcfw.with_options(jobs, timeout_s=0.05).add()
    (message,) = about_threads(caplog)
    assert "Jobs/add" in message


async def test_a_waiting_call_that_its_caller_cancels_is_not_reported(caplog):
    async with occupied() as (server, jobs), asyncio.timeout(TIMEOUT_S):
        adding = asyncio.ensure_future(jobs.add())
        while server.running < 2:
            await asyncio.sleep(0.01)
        adding.cancel()
        await asyncio.wait([adding])
        await jobs.ping()  # the server has read the cancellation
    assert not about_threads(caplog)


def running(wait, grace_s):
    return started([sys.executable, "-c", PROGRAM.format(wait=wait, grace_s=grace_s)])


@contextlib.contextmanager
def started(command):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=ROOT, text=True, **pipes) as process:
        watchdog = threading.Timer(TIMEOUT_S, process.kill)
        watchdog.start()
        try:
            yield process
        finally:
            watchdog.cancel()
            process.kill()


@pytest.mark.slow
def test_a_method_that_delays_the_exit_is_named_and_may_finish():
    with running("sys.stdin.readline()", 0.1) as process:
        assert any("cannot exit while a thread runs Jobs/take" in line for line in process.stderr)
        output, _ = process.communicate("\n")
    assert (output, process.returncode) == ("finished\n", 0)


@pytest.mark.slow
def test_a_method_that_checks_for_a_shutdown_lets_the_process_exit():
    with running("while not server.health.ended: time.sleep(0.01)", TIMEOUT_S) as process:
        output, log = process.communicate()
    assert (output, process.returncode) == ("finished\n", 0)
    assert not log


WAITING_PROGRAM = """
import sys, threading
from collections.abc import Iterator
import rpcfw, rpcfw.blocking

def open_session():
    yield

@rpcfw.service("Jobs")
class Jobs:
    @rpcfw.in_thread
    def subscribe(self) -> Iterator[str]:
        yield "started"
        entered.set()
        yield sys.stdin.readline()

    @rpcfw.method(oneway=True)
    def take(self, session: None = rpcfw.Depends(open_session)) -> None:
        entered.set()
        sys.stdin.readline()

entered = threading.Event()
with rpcfw.blocking.serve(Jobs(), grace_s=0.1) as server:
    with rpcfw.blocking.connect(server.endpoint, timeout_s=None) as client:
        if sys.argv[1] == "take":
            client.stub(Jobs).take()
        else:
            items = client.stub(Jobs).subscribe()
            next(items)
        entered.wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["subscribe", "take"])
def test_a_generator_or_a_method_with_cleanup_that_delays_the_exit_is_named(method):
    with started([sys.executable, "-c", WAITING_PROGRAM, method]) as process:
        assert any(f"Jobs/{method} can keep the process from exiting" in line for line in process.stderr)
        process.communicate("\n")
    assert process.returncode == 0
