"""The output and shutdown of real `rpcfw run` processes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from pathlib import Path
from typing import Protocol

import pytest

import rpcfw
from rpcfw.generic import generic_stub
from tests.cli.conftest import GUARDED, RPCFW, TIMEOUT_S, Rpcfw, Running, Start

TEN_LINES = """
import rpcfw

@rpcfw.service
class Greeter:
    async def hello(self, name: str) -> str:
        return f"Hello, {name}!"
"""
FREE_PORT = ("--listen", "tcp://127.0.0.1:0")


@rpcfw.service("shop.Orders")
class Orders(Protocol):
    """A part of the contract of shop.py."""

    async def fail(self) -> None: ...


@pytest.mark.slow
def test_a_served_file_can_be_called_with_the_printed_command(folder: Path, start: Start) -> None:
    (folder / "app.py").write_text(TEN_LINES)
    running = start("run", "app.py", *FREE_PORT)
    line = running.wait_for("serving")
    endpoint = f"tcp://127.0.0.1:{line.split(':')[2].split(' ')[0]}"
    assert line == f"serving Greeter 1.0 at {endpoint} (pid {running.process.pid})"
    hint = running.wait_for("call it: ").removeprefix("call it: ")
    assert hint == f"rpcfw call Greeter.hello name=text --endpoint {endpoint}"
    command = [*RPCFW, *hint.replace("name=text", "name=Ada").split()[1:]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "Hello, Ada!\n", "")


@pytest.mark.slow
def test_a_function_that_makes_the_server_may_set_up_logging(folder: Path, start: Start) -> None:
    making = """
import logging

def create():
    logging.basicConfig(format="own %(message)s", level=logging.INFO)
    logging.info("log")
    return Greeter()
"""
    (folder / "app.py").write_text(TEN_LINES + making)
    start("run", "app.py:create", *FREE_PORT).wait_for("own log")


@pytest.mark.slow
def test_every_endpoint_is_served_and_printed(folder: Path, start: Start, rpcfw: Rpcfw) -> None:
    running = start("run", "shop.py", "--listen", f"unix://{folder}/shop.sock", *FREE_PORT, "--no-uvloop")
    endpoints = [running.serving()[0], running.serving()[0]]
    assert endpoints[0] == f"unix://{folder}/shop.sock"
    for endpoint in endpoints:
        assert rpcfw("call", "shop.Orders.loop", "-e", endpoint).out == "asyncio.unix_events\n"


@pytest.mark.slow
def test_uvloop_is_used_where_it_is_installed_and_tracebacks_are_sent_in_dev_mode(
    start: Start, rpcfw: Rpcfw
) -> None:
    endpoint, _ = start("run", "shop.py", *FREE_PORT, "--dev").serving()
    assert rpcfw("call", "shop.Orders.loop", "-e", endpoint).out == "uvloop\n"
    failed = rpcfw("call", "shop.Orders.fail", "-e", endpoint)
    assert 'raise ZeroDivisionError("no")' in failed.err


@pytest.mark.slow
def test_a_taken_port_is_reported_with_the_fix(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        running = start("run", "shop.py", "--listen", f"tcp://127.0.0.1:{taken.getsockname()[1]}")
        assert running.code() == 1
    assert "address already in use; stop the server that is using it" in running.text
    assert "Traceback" not in running.text


async def call_in_progress(
    running: Running, method: str, said: str, **arguments: object
) -> asyncio.Task[object]:
    """A call that the server has begun to handle, and says so."""
    endpoint, _ = await asyncio.to_thread(running.serving)

    async def call() -> object:
        async with rpcfw.connect(endpoint, timeout_s=None) as client:
            return await (await generic_stub(client, "shop.Orders")).call(method, **arguments)

    task = asyncio.create_task(call())
    await asyncio.to_thread(running.wait_for, said)
    return task


@pytest.mark.slow
async def test_a_signal_lets_calls_in_progress_end_and_the_exit_code_is_0(folder: Path, start: Start) -> None:
    os.mkfifo(folder / "fifo")
    running = start("run", "shop.py", *FREE_PORT)
    call = await call_in_progress(running, "held", "holding", fifo=str(folder / "fifo"))
    running.signal(signal.SIGTERM)
    await asyncio.to_thread(running.wait_for, "SIGTERM: draining 1 call, for up to 10 s")
    assert not call.done()
    await asyncio.to_thread((folder / "fifo").write_text, "released")
    assert await call == "released"
    assert await asyncio.to_thread(running.code) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
async def test_a_second_signal_ends_at_once(start: Start, number: signal.Signals, code: int) -> None:
    running = start("run", "shop.py", *FREE_PORT)
    call = await call_in_progress(running, "forever", "waiting")
    running.signal(number)
    await asyncio.to_thread(running.wait_for, "draining 1 call")
    await asyncio.to_thread(running.insist, number)
    assert await asyncio.to_thread(running.code) == code
    assert "again: exiting immediately, 1 call aborted" in running.text
    with pytest.raises(rpcfw.RpcError) as caught:
        await call
    assert caught.value.code is rpcfw.Code.UNAVAILABLE


@pytest.mark.slow
async def test_a_handler_that_does_not_end_is_cut_off_at_the_end_of_the_grace(start: Start) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--grace", "0.05")
    call = await call_in_progress(running, "forever", "waiting")
    running.signal(signal.SIGTERM)
    assert await asyncio.to_thread(running.code) == 0
    with pytest.raises(rpcfw.RpcError):
        await call


@pytest.mark.slow
async def test_a_handler_that_blocks_its_thread_does_not_keep_the_process(folder: Path, start: Start) -> None:
    os.mkfifo(folder / "fifo")
    running = start("run", "shop.py", *FREE_PORT, "--grace", "0.05")
    call = await call_in_progress(running, "held", "holding", fifo=str(folder / "fifo"))
    running.signal(signal.SIGTERM)
    assert await asyncio.to_thread(running.code) == 0
    assert "a handler or background thread is still running after the grace period" in running.text
    with pytest.raises(rpcfw.RpcError):
        await call


@pytest.mark.slow
async def test_the_server_of_a_module_is_served_with_its_middleware_and_options_come_first(
    folder: Path, start: Start
) -> None:
    (folder / "guarded.py").write_text(GUARDED)
    running = start("run", "guarded.py", *FREE_PORT, "--dev")
    endpoint, _ = running.serving()
    async with rpcfw.connect(endpoint) as client:
        orders = client.stub(Orders)
        with pytest.raises(rpcfw.RpcError, match="no token"):
            await orders.fail()
        with pytest.raises(rpcfw.RpcError) as caught:
            await orders.with_options(metadata={"token": "right"}).fail()
    assert 'raise ZeroDivisionError("no")' in (caught.value.remote_traceback or "")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "for up to 3 s" in running.text
