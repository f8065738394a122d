"""The command line as a user runs it, with methods that work on both POSIX and Windows."""

import asyncio
import re
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import rpcfw
from examples.ports import free_url
from tests.platforms import WINDOWS
from tests.portability import peer
from tests.portability.commands import Running, command, python

pytestmark = [pytest.mark.slow, pytest.mark.time_limit(300)]

ROOT = Path(__file__).parents[2]
ANY_PORT = ("--listen", "tcp://127.0.0.1:0")
SERVING = r"serving .* at (tcp://(\S+))"
APP = """
import asyncio, contextlib, os, threading
from collections.abc import AsyncIterator
import rpcfw

@rpcfw.service
class Work:
    async def version(self) -> int:
        return 1

    async def wait(self) -> AsyncIterator[str]:
        yield "started"
        while not os.path.exists("finish"):
            await asyncio.sleep(0.02)
        yield "finished"

    async def leave_thread(self) -> None:
        threading.Thread(target=threading.Event().wait, daemon=False).start()

@contextlib.asynccontextmanager
async def create():
    yield Work()
    print("cleaned up", flush=True)
"""


@rpcfw.service
class Work:
    async def version(self) -> int: ...
    def wait(self) -> AsyncIterator[str]: ...
    async def leave_thread(self) -> None: ...


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    return tmp_path


def serve(folder, *arguments):
    return Running(folder, "-m", "rpcfw", "run", *arguments, *ANY_PORT)


def save_files(page, folder):
    for name, text in re.findall(r"(?s)<!-- file: (\S+) -->\n```python\n(.*?)```", page.read_text("utf-8")):
        (folder / name).write_text(text)


def test_the_readme_example_and_its_test_pass(tmp_path):
    save_files(ROOT / "README.md", tmp_path)
    assert python(tmp_path, "app.py") == "Hello, Ada!\n"
    plugin = ("--disable-plugin-autoload", "-p", "pytest_rpcfw")
    assert "1 passed" in python(tmp_path, "-m", "pytest", "-q", *plugin, "test_app.py")


def test_the_quickstart_passes(tmp_path):
    save_files(ROOT / "docs/quickstart.md", tmp_path)
    with serve(tmp_path, "app.py") as server:
        url = server.read_until(SERVING)[1]
        assert command(tmp_path, "call", "Greeter.hello", "name=Ada", "-e", url) == "Hello, Ada!\n"
        client = (tmp_path / "client.py").read_text().replace("tcp://127.0.0.1:7000", url)
        assert python(tmp_path, "-c", client) == "Hello, Ada!\n"
        server.press_ctrl_c()
        assert "SIGINT: draining 0 calls" in server.rest()
        assert server.process.returncode == 0


@pytest.mark.parametrize("options", [(), ("--reload",)], ids=["single", "reload"])
async def test_ctrl_c_lets_a_running_call_finish(folder, options):
    with serve(folder, f"{folder / 'app.py'}:create", *options) as server:
        async with rpcfw.connect(server.read_until(SERVING)[1]) as client:
            items = client.stub(Work).wait()
            assert await anext(items) == "started"
            server.press_ctrl_c()
            await asyncio.to_thread(server.read_until, "SIGINT: draining")
            (folder / "finish").touch()
            assert [item async for item in items] == ["finished"]
        assert server.rest().endswith("cleaned up\n")
        assert "Traceback" not in server.output
        assert server.process.returncode == 0


async def test_a_second_ctrl_c_aborts_a_running_call(folder):
    with serve(folder, "app.py:Work", "--grace", "100") as server:
        async with rpcfw.connect(server.read_until(SERVING)[1]) as client:
            items = client.stub(Work).wait()
            assert await anext(items) == "started"
            server.press_ctrl_c()
            await asyncio.to_thread(server.read_until, "SIGINT: draining 1 call")
            server.press_ctrl_c()
            with pytest.raises(rpcfw.RpcError):
                await anext(items)
        assert "1 call aborted" in server.rest()
        assert server.process.returncode == 130


async def test_a_stuck_thread_does_not_prevent_the_exit(folder):
    with serve(folder, "app.py:Work", "--grace", "0.1") as server:
        async with rpcfw.connect(server.read_until(SERVING)[1]) as client:
            await client.stub(Work).leave_thread()
        server.press_ctrl_c()
        assert "exiting anyway" in server.rest()
        assert server.process.returncode == 0


async def test_reload_serves_the_changed_file_on_the_same_port(folder):
    with serve(folder, "app.py:Work", "--reload", "--metrics", "127.0.0.1:0") as server:
        url = server.read_until(SERVING)[1]
        server.read_until("call it")
        (folder / "app.py").write_text(APP.replace("return 1", "return 22"))
        assert server.read_until(SERVING)[1] == url
        async with rpcfw.connect(url) as client:
            assert await client.stub(Work).version() == 22
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(re.findall(r"metrics: (\S+)", server.output)[-1]) as page:
            assert b"version" in page.read()
        server.press_ctrl_c()
        assert "Traceback" not in server.rest()
        assert server.process.returncode == 0


def test_one_port_serves_every_protocol_and_command():
    with serve(ROOT, "tests.portability.peer:Peer", "--http", "--grpc") as server:
        url, address = server.read_until(SERVING).groups()
        peer.call_all(address, peer.sys.platform)
        assert "Peer" in command(ROOT, "list", "-e", url)
        for processes in ("1", "2"):
            bench = ("bench", "Peer.platform", "-e", url, "--calls", "20", "--processes", processes)
            assert "calls" in command(ROOT, *bench)
        assert "address already in use" in command(
            ROOT, "run", "tests.portability.peer:Peer", "--listen", url, code=1
        )
        with Running(ROOT, "-m", "rpcfw", "console", "-e", url, "--listen", "127.0.0.1:0") as console:
            console.read_until("http://")
            console.press_ctrl_c()
            assert "Traceback" not in console.rest()
            assert console.process.returncode == 0


def test_a_refused_connection_is_reported_as_refused(tmp_path):
    assert "connection refused" in command(tmp_path, "list", "-e", free_url(), code=3)


def test_a_new_project_passes_its_own_tests(tmp_path):
    command(tmp_path, "new", "greetings")
    plugin = ("--disable-plugin-autoload", "-p", "pytest_rpcfw")
    assert " passed" in python(tmp_path / "greetings", "-m", "pytest", "-q", *plugin)
    command(tmp_path / "greetings", "gen")
    command(tmp_path / "greetings", "gen", "--schema")
    command(tmp_path / "greetings", "check")


def test_the_registry_finds_a_server_and_stops_on_ctrl_c(folder):
    with Running(folder, "-m", "rpcfw", "registry", *ANY_PORT) as registry:
        url = f"rpcfw://127.0.0.1:{registry.read_until(r'127.0.0.1:([0-9]+)')[1]}"
        with serve(folder, "app.py:Work", "--register", url) as server:
            address = server.read_until(SERVING)[2]
            server.read_until("registered")
            assert address in command(folder, "services", "--registry", url)
        registry.press_ctrl_c()
        assert "Traceback" not in registry.rest()
        assert registry.process.returncode == 0


def test_commands_that_start_processes_accept_absolute_paths(folder):
    (folder / "sims.py").write_text("async def passes(simulation):\n    print(simulation.host('orders'))\n")
    assert "2" in command(folder, "sim", "run", f"{folder / 'sims.py'}:passes", "--seeds", "2", "--jobs", "1")
    (folder / "new").mkdir()
    (folder / "new/app.py").write_text(APP.replace("version(self)", "version(self, of: str)"))
    assert "version" in command(folder, "check", folder / "app.py", folder / "new/app.py", code=5)


if WINDOWS:

    @pytest.mark.parametrize(
        ("options", "message"),
        [
            (("--workers", "2"), "--workers is not available on Windows; omit it"),
            (("--worker-timeout", "5"), "--worker-timeout is not available on Windows; omit it"),
            (("--uvloop",), "uvloop is not available on Windows; omit --uvloop"),
            (("--listen", "unix:///run/work.sock"), "no Unix sockets on Windows; use tcp://"),
        ],
    )
    def test_an_option_that_needs_posix_is_rejected(folder, options, message):
        assert message in command(folder, "run", "app.py:Work", *options, code=2)

    def test_a_call_over_a_unix_socket_is_rejected(folder):
        assert "no Unix sockets on Windows" in command(folder, "list", "-e", "unix:///run/work.sock", code=4)
