"""What Kubernetes and systemd see while `rpcfw run` starts and stops."""

from __future__ import annotations

import os
import signal
import socket
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from rpcfw._cli.serve.systemd import READY, notify
from tests.cli.conftest import TIMEOUT_S, Start

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")
LOADING = """
import contextlib
import shop

def block(stage):
    print(stage)
    with open(stage) as fifo:
        fifo.read()

block("importing")

@contextlib.asynccontextmanager
async def create():
    block("opening")
    yield shop.Orders()
    block("closing")
"""


@pytest.fixture
def manager() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(TIMEOUT_S)
        yield manager


def status(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def assert_empty(manager: socket.socket) -> None:
    manager.setblocking(False)
    with pytest.raises(BlockingIOError):
        manager.recv(100)
    manager.settimeout(TIMEOUT_S)


@pytest.mark.slow
def test_the_process_is_alive_but_not_ready_while_its_lifespan_blocks(
    start: Start, folder: Path, manager: socket.socket
) -> None:
    (folder / "loading.py").write_text(LOADING)
    for stage in "importing", "opening", "closing":
        os.mkfifo(folder / stage)
    manager.bind("notify")
    options = ("--probes", "127.0.0.1:0", "--grace", "600")
    running = start("run", "loading.py:create", *FREE_PORT, *options, NOTIFY_SOCKET="notify")
    url = running.wait_for("probes: ").split()[1].removesuffix("/livez")

    def pass_stage(stage: str) -> None:
        running.wait_for(stage)
        assert (status(f"{url}/livez"), status(f"{url}/readyz")) == (200, 503)
        assert_empty(manager)
        (folder / stage).write_text("")

    pass_stage("importing")
    pass_stage("opening")
    assert manager.recv(100) == b"READY=1"
    assert status(f"{url}/readyz") == 200
    running.signal(signal.SIGTERM)
    assert manager.recv(100) == b"STOPPING=1"
    pass_stage("closing")
    assert running.code() == 0


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--workers", "2"), ("--reload",)])
@pytest.mark.linux("abstract Unix sockets")
def test_only_the_supervisor_notifies_systemd(
    start: Start, manager: socket.socket, options: tuple[str, ...]
) -> None:
    name = uuid.uuid4().hex
    manager.bind(f"\0{name}")
    running = start("run", "shop.py", *FREE_PORT, *options, NOTIFY_SOCKET=f"@{name}")
    assert manager.recv(100) == b"READY=1"
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert manager.recv(100) == b"STOPPING=1"
    assert_empty(manager)


def test_a_missing_notify_socket_is_a_warning(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "missing")
    notify(READY)
    assert "cannot send READY=1 to NOTIFY_SOCKET=missing" in capsys.readouterr().err
