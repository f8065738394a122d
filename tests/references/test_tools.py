"""References in `rpcfw gen`, `check`, `run`, `describe`, `call` and `bench`."""

import subprocess
import sys
from pathlib import Path
from typing import Any, Protocol

import pytest
from typer.testing import CliRunner

import rpcfw
from rpcfw import Ref
from rpcfw._cli.main import app
from rpcfw._core.interface import service_schema
from rpcfw._core.interface.versions.compatibility import compare
from tests.cli.conftest import processes
from tests.codegen.conftest import run_tool

APP = """
from collections.abc import AsyncIterator
from typing import Protocol

import rpcfw


@rpcfw.service
class Listener(Protocol):
    async def notify(self, text: str) -> str: ...


@rpcfw.service
class File(rpcfw.Remote, Protocol):
    async def parent(self) -> rpcfw.Ref["File"] | None: ...


class OpenFile(File):
    def __init__(self, path: str) -> None:
        self.path = path

    async def parent(self) -> rpcfw.Ref[File] | None:
        return None


@rpcfw.service
class Folder:
    async def root(self) -> rpcfw.Ref[File]:
        return OpenFile("/")

    async def watch(self, listener: rpcfw.Ref[Listener]) -> str:
        return await listener.notify("changed")

    async def files(self) -> AsyncIterator[list[rpcfw.Ref[File]]]:
        yield []

    async def size(self, path: str) -> int:
        return len(path)
"""

USAGE = """
from typing import assert_type

from folder_api import FileSkeleton, FolderBlockingStub, FolderStub
from folder_app import File


class Empty(FileSkeleton):
    async def parent(self) -> File | None:
        return self


class Printer:
    def notify(self, text: str) -> str:
        return text


async def use(folder: FolderStub, blocking: FolderBlockingStub) -> None:
    async with await folder.root() as file:
        assert_type(file, File)
    with blocking.root() as other:
        other.parent()
    blocking.watch(Printer())
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "folder_app.py").write_text(APP)
    return tmp_path


def generate(folder, *options):
    command = [sys.executable, "-m", "rpcfw", "gen", "folder_app.py", "-o", "folder_api", *options]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return "".join(path.read_text() for path in (folder / "folder_api").glob("*.*"))


@pytest.mark.integration
@pytest.mark.time_limit(300)
def test_generated_code_declares_references_and_passes_mypy(folder, monkeypatch):
    text = generate(folder)
    assert "async def watch(self, listener: rpcfw.Ref[Listener]) -> str:" in text
    assert "async def parent(self) -> rpcfw.Ref[File] | None:" in text
    assert "AsyncIterator[list[rpcfw.Ref[File]]]" in text
    (folder / "usage.py").write_text(USAGE)
    subprocess.run([sys.executable, "-c", "import usage; usage.Empty()"], cwd=folder, check=True)
    monkeypatch.setenv("MYPYPATH", str(Path(rpcfw.__file__).parents[1]))
    options = ["--strict", "--config-file=", "--follow-imports=silent"]
    assert "Success" in run_tool("mypy", *options, "folder_api", "usage.py", cwd=folder)


@pytest.mark.slow
def test_proto_file_omits_methods_with_references(folder):
    text = generate(folder, "--lang", "proto")
    assert [line.split()[1] for line in text.splitlines() if line.startswith("  rpc ")] == [
        "Notify(NotifyRequest)",
        "Size(SizeRequest)",
    ]
    assert "by reference are not available over gRPC: root, watch, files" in text


@rpcfw.service
class Door(Protocol):
    async def knock(self) -> None: ...


@rpcfw.service
class Window(Protocol):
    async def knock(self) -> None: ...


def house(result):
    @rpcfw.service
    class House(Protocol):
        async def enter(self) -> result: ...

    return service_schema(rpcfw.spec_of(House))


@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [
        (Ref[Door], str, "type changed"),
        (str, Ref[Door], "type changed"),
        (Ref[Door], Any, "type changed"),
        (Ref[Door] | None, str | None, "type changed"),
        (Ref[Door], Ref[Window], "reference changed"),
        (list[Ref[Door]], list[Ref[Window]], "reference changed"),
    ],
)
def test_check_reports_changed_references(old, new, kind):
    assert compare(house(old), house(old)) == []
    (change,) = compare(house(old), house(new))
    assert (change.kind, change.breaking) == (kind, True)
    assert "Ref[Door]" in change.message


@rpcfw.service
class Listener(Protocol):
    async def notify(self, text: str) -> str: ...


@rpcfw.service
class Folder(Protocol):
    async def root(self) -> Ref[Door]: ...
    async def watch(self, listener: Ref[Listener]) -> str: ...


class Shouter:
    def notify(self, text):
        return text.upper()


@pytest.mark.slow
def test_commands_support_a_service_with_references(folder):
    with processes(folder) as start:
        running = start("run", "folder_app.py", "--listen", "tcp://127.0.0.1:0", "--http", "--grpc")
        endpoint, _ = running.serving()
        assert "serving Folder " in running.lines[-1]
        assert "rpcfw call Folder.size path=text" in running.wait_for("call it")
        with rpcfw.blocking.connect(endpoint) as client, client.stub(Folder).root():
            described = CliRunner().invoke(app, ["describe", "-e", endpoint]).stdout
        assert "async def root() -> Ref[File]" in described
        assert "try: rpcfw call Folder.size" in described
        assert described.endswith("references held by the clients of this server: 1\n")
        for command in ("call", "bench"):
            result = CliRunner().invoke(app, [command, "Folder.watch", "-e", endpoint])
            assert result.exit_code == 2
            assert "Folder.watch passes objects by reference" in result.stderr


@pytest.mark.slow
def test_callbacks_work_with_several_workers(folder):
    with processes(folder) as start:
        running = start("run", "folder_app.py", "--listen", "tcp://127.0.0.1:0", "--workers", "2")
        endpoint, _ = running.serving()
        running.serving()
        for _ in range(8):
            with rpcfw.blocking.connect(endpoint) as client:
                assert client.stub(Folder).watch(Shouter()) == "CHANGED"
        running.process.terminate()
        assert running.code() == 0
