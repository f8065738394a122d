"""SIGHUP makes `rpcfw run --workers` replace its workers one at a time."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
import urllib.request
from collections import Counter

import pytest

import rpcfw
from rpcfw._cli.serve import hangup
from rpcfw._cli.serve.steering import steer_to_replacement
from tests.cli.conftest import RPCFW, TIMEOUT_S, Running
from tests.cli.test_workers import FREE_PORT, serving

APP = """
import asyncio, rpcfw

@rpcfw.service("App")
class App:
    async def version(self) -> str:
        await asyncio.sleep(0.005)
        return {version!r}
"""
FAILING_LIFESPAN = """
import contextlib

@contextlib.asynccontextmanager
async def database():
    raise ValueError("no database")
    yield

server = rpcfw.serve(App(), lifespan=database)
"""


@rpcfw.service("App")
class App:
    async def version(self) -> str: ...


def deploy(folder, version, rest=""):
    (folder / "app.py").write_text(APP.format(version=version) + rest)


async def over_http(port):
    """Make a call on a new connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(
            b"POST /App/version HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n"
            b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
        )
        return (await reader.read()).rpartition(b"\r\n\r\n")[2].decode().strip('"\n')
    finally:
        writer.close()


@pytest.mark.slow
async def test_no_call_is_lost_under_load_over_any_protocol(folder, start):
    deploy(folder, "old")
    running = start("run", "app.py", *FREE_PORT, "--workers", "2", "--http", "--grpc")
    endpoint, pids = await asyncio.to_thread(serving, running, 2)
    seen, finished = Counter(), asyncio.Event()

    async def load(name, call):
        while not finished.is_set():
            seen[name, await call()] += 1
        assert await call() == "newer"

    options = {"retry": None, "timeout_s": TIMEOUT_S}
    patient = rpcfw.ClusterOptions(attempt_s=TIMEOUT_S, wait_s=TIMEOUT_S)
    async with (
        rpcfw.connect(endpoint, **options) as native,
        rpcfw.connect(endpoint, cluster=patient, **options) as cluster,
        rpcfw.connect(endpoint.replace("tcp", "grpc"), **options) as grpc,
        asyncio.TaskGroup() as tasks,
    ):
        calls = {
            "native": native.stub(App).version,
            "cluster": cluster.stub(App).version,
            "grpc": grpc.stub(App).version,
            "http": lambda: over_http(rpcfw.Endpoint.parse(endpoint).port),
        }
        for name, call in calls.items():
            assert await call() == "old"
            for _ in range(4):
                tasks.create_task(load(name, call))
        deploy(folder, "newer")
        for pid in (*pids, running.process.pid):  # as `systemctl kill` does
            os.kill(pid, signal.SIGHUP)
        await asyncio.to_thread(running.wait_for, "restart complete")
        finished.set()
    assert set(seen) == {(name, version) for name in calls for version in ("old", "newer")}
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "draining 2 workers" in running.text
    assert "ended" not in running.text


@pytest.mark.slow
def test_a_replaced_worker_skips_the_shutdown_delay_but_a_stopped_one_does_not(folder, start):
    deploy(folder, "old")
    delay = {"RPCFW_SERVER__LIMITS__SHUTDOWN_DELAY_S": "600"}
    running = start("run", "app.py", *FREE_PORT, "--workers", "2", "--http", "--grace", "900", **delay)
    endpoint, _ = serving(running, 2)
    running.signal(signal.SIGHUP)
    running.wait_for("restart complete")
    assert "shutdown_delay_s" not in running.text
    running.signal(signal.SIGTERM)
    running.wait_for("failing health checks for 600 s")
    assert asyncio.run(over_http(rpcfw.Endpoint.parse(endpoint).port)) == "old"


@pytest.mark.slow
def test_old_workers_stay_until_a_release_starts(folder, rpcfw):
    """The supervisor runs under nohup, in a directory that is a symbolic link to the release."""
    current = folder / "current"

    def release(name, rest=""):
        (folder / name).mkdir()
        deploy(folder / name, name, rest)
        current.unlink(missing_ok=True)
        current.symlink_to(name)

    def check(version):
        assert rpcfw("call", "App.version", "-e", endpoint).out.strip() == version
        with urllib.request.urlopen(metrics, timeout=TIMEOUT_S) as page:
            assert re.findall(r"^rpcfw_worker_up.*", page.read().decode(), re.MULTILINE) == [
                'rpcfw_worker_up{worker="1"} 1.0'
            ]

    release("first")
    command = [*RPCFW, "run", "app.py", *FREE_PORT, "--worker-timeout", "60", "--metrics", "127.0.0.1:0"]
    running = Running(["nohup", *command], current, {"PWD": str(current)})
    try:
        metrics = running.wait_for("metrics: ").split()[1]
        endpoint, _ = running.serving()
        release("broken", FAILING_LIFESPAN)
        running.signal(signal.SIGHUP)
        running.wait_for("no database")
        assert "exit code 1 during startup" in running.wait_for("restart failed")
        check("first")
        release("stuck", "print('stuck', flush=True)\nimport threading\nthreading.Event().wait()")
        running.signal(signal.SIGHUP)
        running.wait_for("stuck")
        release("fixed")
        running.signal(signal.SIGHUP)
        running.wait_for("restart complete")
        check("fixed")
        release("last", "print('stuck', flush=True)\nimport threading\nthreading.Event().wait()")
        running.signal(signal.SIGHUP)
        running.wait_for("stuck")
        running.signal(signal.SIGTERM)
        assert running.code() == 0
    finally:
        running.end()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("before", "closed_s", "effect"),
    [
        (signal.SIG_DFL, None, ["restart"]),
        (signal.SIG_DFL, 0.0, ["end"]),
        (signal.SIG_DFL, 5.0, ["restart"]),
        (signal.SIG_IGN, 0.0, []),
        (signal.SIG_IGN, 5.0, ["restart"]),
    ],
)
async def test_a_closing_terminal_is_not_a_restart_request(
    virtual_clock, monkeypatch, before, closed_s, effect
):
    effects = []
    monkeypatch.setattr(hangup, "_has_terminal", lambda: True)
    monkeypatch.setattr(signal, "raise_signal", lambda _: effects.append("end"))
    original = signal.signal(signal.SIGHUP, before)
    try:
        hangups = hangup.Hangups()
        task = asyncio.create_task(hangups.run(lambda: effects.append("restart")))
        await asyncio.sleep(10.5)
        if closed_s is not None:
            monkeypatch.setattr(hangup, "_has_terminal", lambda: False)
            await asyncio.sleep(closed_s)
        hangups.received.set()
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.wait([task])
    finally:
        signal.signal(signal.SIGHUP, original)
    assert effects == effect


@pytest.mark.linux("SO_ATTACH_REUSEPORT_CBPF")
def test_steering_queues_new_connections_on_the_replacement():
    with (
        socket.create_server(("127.0.0.1", 0), reuse_port=True) as old,
        socket.create_server(old.getsockname(), reuse_port=True) as new,
    ):
        steer_to_replacement(1)
        new.settimeout(TIMEOUT_S)
        for _ in range(30):
            with socket.create_connection(old.getsockname()) as client, new.accept()[0] as accepted:
                assert accepted.getpeername() == client.getsockname()


@pytest.mark.slow
def test_call_waits_for_a_server_that_is_starting(folder, start, rpcfw):
    deploy(folder, "up")
    endpoint = f"unix://{folder}/s"
    failed = rpcfw("call", "App.version", "-e", endpoint, "--wait-for-ready", "-t", "0.05")
    assert (failed.code, "cannot connect" in failed.err) == (3, True)
    running = start("run", "app.py", "--listen", endpoint, "--worker-timeout", "60")
    assert rpcfw("call", "App.version", "-e", endpoint, "--wait-for-ready", "-t", "40").out.strip() == "up"
    running.signal(signal.SIGHUP)
    assert "two workers cannot share unix://" in running.wait_for("restart failed")
