"""Blocking code as an awaitable method: where it runs and how it is typed."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any, Protocol

import pytest

import rpcfw
from tests.codegen.conftest import REPOSITORY, run_tool
from tests.server.computing import Computing, logged
from tests.server.test_decorated import here
from tests.support.harness import QUIET


@rpcfw.service("tests.Reading")
class Reading(Protocol):
    async def read(self, path: str, *, lines: int = 1) -> tuple[str, str, int]: ...


class Files(Reading):
    @rpcfw.in_thread
    def read(self, path: str, *, lines: int = 1) -> tuple[str, str, int]:
        return here(), path, lines


class LoggedFiles(Reading):
    @logged
    @rpcfw.in_thread
    def read(self, path: str, *, lines: int = 1) -> tuple[str, str, int]:
        return rpcfw.current_call().method.name, path, lines


async def test_blocking_code_is_served_in_a_thread_of_the_server() -> None:
    async with rpcfw.serve(Files(), limits=QUIET) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Reading)  # type: ignore[type-abstract,unused-ignore]
        assert await stub.read("a", lines=3) == ("thread", "a", 3)


async def test_blocking_code_under_another_decorator_passes_through_that() -> None:
    async with rpcfw.serve(LoggedFiles(), limits=QUIET) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Reading)  # type: ignore[type-abstract,unused-ignore]
        assert await stub.read("a") == ("read", "a", 1)


async def test_blocking_code_can_be_awaited_without_a_server() -> None:
    assert await Files().read("a", lines=2) == ("loop", "a", 2)  # in a thread, which is none of a server's


async def test_code_that_computes_is_served_in_another_process() -> None:
    async with (
        rpcfw.serve(Computing(), limits=QUIET) as server,
        rpcfw.connect(server.endpoint, timeout_s=30) as client,
    ):
        assert await client.stub(Computing).parent() == os.getpid()


@pytest.mark.parametrize("decorate", [rpcfw.in_thread, rpcfw.in_process])
def test_an_async_def_is_rejected_as_blocking_code(decorate: Any) -> None:
    async def read(self: Any) -> None: ...

    with pytest.raises(
        rpcfw.InterfaceError,
        match=r"cannot decorate .*read because it is an async function; define it with `def`, or",
    ):
        decorate(read)


USAGE = '''
"""Both sides of a method that blocks."""

from typing import Protocol, assert_type

import rpcfw


@rpcfw.service
class Reading(Protocol):
    async def read(self, path: str, *, lines: int = 1) -> str: ...


class Files(Reading):
    @rpcfw.in_thread
    def read(self, path: str, *, lines: int = 1) -> str:
        return path * lines


@rpcfw.service
class Reports:
    @rpcfw.idempotent
    @rpcfw.in_process
    def digest(self, text: str) -> int:
        return len(text)


async def call(client: rpcfw.Client) -> None:
    assert_type(await client.stub(Files).read("a", lines=2), str)
    assert_type(await client.stub(Reports).digest("a"), int)
    await client.stub(Reports).digest(1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
'''


@pytest.mark.integration
@pytest.mark.time_limit(300)
def test_type_checkers_see_that_blocking_code_is_awaited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "usage.py").write_text(USAGE)
    monkeypatch.setenv("MYPYPATH", str(REPOSITORY))
    options = ["--strict", "--config-file=", "--follow-imports=silent"]
    run_tool("mypy", *options, "-m", "usage", cwd=tmp_path)
    settings = {
        "include": ["usage.py"],
        "extraPaths": [str(REPOSITORY)],
        "reportUnnecessaryTypeIgnoreComment": "error",
        "enableTypeIgnoreComments": False,
    }
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    run_tool("pyright", "--project", str(tmp_path), "--pythonpath", sys.executable, cwd=tmp_path)
