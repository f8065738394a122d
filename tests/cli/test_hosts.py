"""Servers start on restricted hosts: with unwritable output, without a temporary folder, and from an archive."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import venv
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

import rpcfw as library
from tests.cli.conftest import RPCFW, TIMEOUT_S, Rpcfw, Running, Start

pytestmark = [pytest.mark.slow, pytest.mark.linux("/dev/full, /dev/shm and /proc")]

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")
APP = """
import atexit, json, logging, os, sys
from collections.abc import Iterator
import rpcfw

logging.getLogger("app").warning("importing")
atexit.register(logging.getLogger("app").warning, "exiting")

@rpcfw.service
class App:
    async def pid(self) -> int:
        return os.getpid()

    async def record(self) -> None:
        print("a record")

    async def process(self) -> str:
        return json.dumps({"command": sys.orig_argv[1:4], "path": os.environ.get("PYTHONPATH")})

    @rpcfw.in_process
    def count(self) -> Iterator[int]:
        yield from range(2)
"""
READ_ONLY = """
import errno, sys

def reject_writes(event, arguments):
    if event in ("tempfile.mkdtemp", "tempfile.mkstemp") and not arguments[0].startswith({writable!r}):
        raise OSError(errno.EROFS, "Read-only file system")

sys.addaudithook(reject_writes)
"""
# In the shell of `serving`, stdout starts as a pipe without a reader.
REDIRECTIONS = {
    "dead pipe": "",
    "dead pipe with stderr": "2>&1",
    "full disk": ">/dev/full",
    "full disk with stderr": ">/dev/full 2>&1",
    "closed": ">&-",
    "all closed": "<&- >&- 2>&-",
}
unwritable = pytest.mark.parametrize("redirection", REDIRECTIONS.values(), ids=REDIRECTIONS)


@pytest.fixture(autouse=True)
def app(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "app.py").write_text(APP)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)


def wait_until(condition: Callable[[], object], process: subprocess.Popen[bytes]) -> None:
    for _ in range(int(TIMEOUT_S / 0.1)):
        if condition():
            return
        with contextlib.suppress(subprocess.TimeoutExpired):
            pytest.fail(f"the server exited with {process.wait(0.1)}")
    pytest.fail("timed out")


@contextlib.contextmanager
def serving(redirection: str, *arguments: str) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Start a server with unwritable output, and yield its process and endpoint once it has reported readiness."""
    with contextlib.ExitStack() as stack:
        private = stack.enter_context(tempfile.TemporaryDirectory())  # tmp_path can be too long for a socket
        endpoint = f"unix://{private}/server"
        manager = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(f"{private}/notify")
        manager.setblocking(False)
        reader, writer = os.pipe()
        os.close(reader)
        process = subprocess.Popen(
            ["sh", "-c", f'exec "$@" {redirection}', "sh", *RPCFW, *arguments, "--listen", endpoint],
            stdout=writer,
            env={**os.environ, "NOTIFY_SOCKET": manager.getsockname()},
        )
        os.close(writer)
        stack.callback(process.wait)
        stack.callback(process.kill)

        def is_ready() -> bool:
            with contextlib.suppress(BlockingIOError):
                return b"READY=1" in manager.recv(1024)
            return False

        wait_until(is_ready, process)
        yield process, endpoint


def stop(process: subprocess.Popen[bytes]) -> int:
    process.terminate()
    return process.wait(TIMEOUT_S)


@unwritable
def test_a_server_and_its_process_pool_run_with_unwritable_output(redirection: str, rpcfw: Rpcfw) -> None:
    with serving(redirection, "run", "app.py") as (process, endpoint):
        assert rpcfw("call", "App.count", "-e", endpoint).out.split() == ["0", "1"]
        assert stop(process) == 0


@unwritable
def test_a_registry_runs_with_unwritable_output(redirection: str) -> None:
    with serving(redirection, "registry") as (process, _):
        assert stop(process) == 0


@unwritable
def test_a_worker_is_replaced_with_unwritable_output(redirection: str, rpcfw: Rpcfw) -> None:
    with serving(redirection, "run", "app.py", "--worker-timeout", "60") as (process, endpoint):
        os.kill(int(rpcfw("call", "App.pid", "-e", endpoint).out), signal.SIGKILL)
        wait_until(lambda: rpcfw("call", "App.pid", "-e", endpoint).code == 0, process)
        assert stop(process) == 0


def test_a_server_starts_with_unbuffered_unwritable_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    with serving("2>&1", "run", "app.py") as (process, _):
        assert stop(process) == 0


def test_a_failed_print_fails_its_call_but_not_the_shutdown(rpcfw: Rpcfw) -> None:
    with serving(">/dev/full 2>&1", "run", "app.py") as (process, endpoint):
        assert rpcfw("call", "App.record", "-e", endpoint).code == 1
        assert rpcfw("call", "App.count", "-e", endpoint).out.split() == ["0", "1"]
        assert rpcfw("call", "App.record", "-e", endpoint).code == 1
        assert stop(process) == 0


def test_a_forced_exit_keeps_its_code_with_unwritable_output() -> None:
    code = "from rpcfw._cli.serve.shutdown import end_now; print('buffered'); end_now(7)"
    with open("/dev/full", "wb") as full:
        assert subprocess.call([sys.executable, "-c", code], stdout=full, timeout=TIMEOUT_S) == 7


def make_read_only(folder: Path, *writable: str) -> str:
    """Return a PYTHONPATH with which Python can only create temporary files in the folders `writable`."""
    (folder / "site").mkdir()
    (folder / "site/sitecustomize.py").write_text(READ_ONLY.format(writable=writable))
    return str(folder / "site")


def test_metrics_of_workers_and_generators_in_processes_need_no_tmp(
    folder: Path, start: Start, rpcfw: Rpcfw
) -> None:
    options = ("--workers", "2", "--metrics", "127.0.0.1:0")
    running = start("run", "app.py", *FREE_PORT, *options, PYTHONPATH=make_read_only(folder, "/dev/shm/"))
    url = running.wait_for("metrics: ").split()[-1]
    endpoint, _ = running.serving()
    running.wait_for("2 workers serve")
    page = httpx.get(url, verify=False, trust_env=False).text
    assert 'rpcfw_worker_up{worker="1"} 1' in page
    assert 'rpcfw_worker_up{worker="2"} 1' in page
    assert rpcfw("call", "App.count", "-e", endpoint).out.split() == ["0", "1"]
    running.signal(signal.SIGTERM)
    assert running.code() == 0


def test_the_error_names_tmpdir_if_no_folder_is_writable(folder: Path, start: Start) -> None:
    options = ("--workers", "2", "--metrics", "127.0.0.1:0")
    running = start("run", "app.py", *FREE_PORT, *options, PYTHONPATH=make_read_only(folder))
    assert running.code() == 1
    assert "set TMPDIR to a writable folder" in running.text


@pytest.mark.parametrize("has_other_copy", [False, True])
def test_workers_start_from_an_archive_that_sets_the_import_path(
    folder: Path, rpcfw: Rpcfw, has_other_copy: bool
) -> None:
    venv.create(folder / "bare", symlinks=True)
    if has_other_copy:
        [packages] = folder.glob("bare/lib/*/site-packages")
        (packages / "rpcfw.py").write_text("raise ImportError('another version')")
    path = [str(Path(library.__file__).parents[1]), *sys.path]
    with zipfile.ZipFile("app.pyz", "w") as archive:
        launcher = f"import sys; sys.path[1:] = {path!r}; from rpcfw._cli.main import main; main()"
        archive.writestr("__main__.py", launcher)
    command = [f"{folder}/bare/bin/python", "app.pyz", "run", "app.py", *FREE_PORT, "--workers", "2"]
    running = Running(command, folder, {"PYTHONPATH": "/of/the/user"})
    try:
        endpoint, _ = running.serving()
        process = json.loads(rpcfw("call", "App.process", "-e", endpoint).out)
        assert process == {"command": ["-P", "-m", "rpcfw._cli.serve.worker"], "path": "/of/the/user"}
        assert rpcfw("call", "App.count", "-e", endpoint).out.split() == ["0", "1"]
        running.signal(signal.SIGTERM)
        assert running.code() == 0
    finally:
        running.end()


def test_workers_of_an_installed_rpcfw_find_their_own_import_path(start: Start) -> None:
    running = start("run", "app.py", *FREE_PORT, "--workers", "2", PYTHONPATH="/of/the/user")
    _, pid = running.serving()
    assert b"PYTHONPATH=/of/the/user" in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
