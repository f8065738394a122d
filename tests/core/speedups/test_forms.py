"""Which form of the core runs."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import types
from typing import Any

import pytest

from rpcfw._core.call import Call
from rpcfw._core.speedups import choice


def test_the_environment_can_select_the_pure_python_core(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCFW_CORE", "plain")
    assert choice._compiled() is None


def test_an_invalid_core_setting_is_rejected_with_the_valid_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCFW_CORE", "quick")
    with pytest.raises(ImportError, match="RPCFW_CORE must be 'plain' or 'compiled', got 'quick'"):
        choice._compiled()


def test_a_missing_compiled_core_is_an_error_only_if_requested(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "rpcfw._core.speedups.compiled", None)  # importing it fails
    monkeypatch.delenv("RPCFW_CORE", raising=False)
    assert choice._compiled() is None
    monkeypatch.setenv("RPCFW_CORE", "compiled")
    with pytest.raises(ImportError, match="reinstall rpcfw with a C compiler available"):
        choice._compiled()


def test_the_pure_python_core_is_used_if_asyncio_lacks_required_apis(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def load(name: str) -> Any:
        raise AttributeError("module 'asyncio.tasks' has no attribute '_enter_task'")

    monkeypatch.delenv("RPCFW_CORE", raising=False)
    monkeypatch.setattr(importlib, "import_module", load)
    assert choice._compiled() is None


def test_a_core_that_was_built_from_an_older_source_does_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        sys.modules, "rpcfw._core.speedups.compiled", types.ModuleType("rpcfw._core.speedups.compiled")
    )
    monkeypatch.delenv("RPCFW_CORE", raising=False)
    assert choice._compiled() is None
    monkeypatch.setenv("RPCFW_CORE", "compiled")
    with pytest.raises(ImportError, match="built for a different version of rpcfw; reinstall rpcfw"):
        choice._compiled()


def test_the_fields_of_a_call_are_where_the_compiled_core_reads_them() -> None:
    fields = Call.__struct_fields__
    assert fields[:4] == ("method", "arguments", "deadline", "metadata_bytes")
    assert fields[7] == "traffic"


IMPORTED_LATER = """
import asyncio, contextlib
import rpcfw

with contextlib.suppress(ImportError):  # it may not be built
    import rpcfw._core.speedups.compiled

@rpcfw.service
class Greeter:
    async def hello(self) -> str:
        return "hello"

async def main():
    async with rpcfw.serve(Greeter()) as server, rpcfw.connect(server.endpoint) as client:
        print(await client.stub(Greeter).hello())

asyncio.run(main())
"""


def test_importing_the_compiled_core_does_not_affect_the_pure_python_core() -> None:
    command, setting = [sys.executable, "-c", IMPORTED_LATER], {**os.environ, "RPCFW_CORE": "plain"}
    assert (
        subprocess.run(command, check=False, env=setting, capture_output=True, text=True).stdout == "hello\n"
    )
