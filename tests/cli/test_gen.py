"""The output and exit codes of `rpcfw gen` and `rpcfw check`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cli.conftest import Rpcfw

CONTRACT = """
from typing import Protocol
import rpcfw

@rpcfw.service("shop.Stock")
class Stock(Protocol):
    async def count(self, sku: str) -> int: ...
"""


@pytest.fixture(autouse=True)
def stock(folder: Path) -> None:
    """Write stock.py to the current directory. Each test reimports it."""
    (folder / "stock.py").write_text(CONTRACT)


def test_generated_files_are_written_listed_and_then_up_to_date(rpcfw: Rpcfw, folder: Path) -> None:
    first = rpcfw("gen", "stock.py", "-o", "stubs")
    assert (first.code, first.err) == (0, "")
    assert first.out == "wrote stubs/__init__.py\nwrote stubs/stock.py\n"
    assert (folder / "stubs" / "stock.py").exists()
    assert rpcfw("gen", "stock.py", "-o", "stubs").out == "stubs is up to date\n"
    assert rpcfw("gen", "stock.py", "-o", "stubs", "--check") == rpcfw("gen", "stock.py", "-o", "stubs")


def test_stale_files_exit_with_5_and_are_reported_with_the_command_that_fixes_them(
    rpcfw: Rpcfw, folder: Path
) -> None:
    rpcfw("gen", "stock.py", "-o", "stubs")
    path = folder / "stubs" / "stock.py"
    path.write_text(path.read_text() + "# changed\n")
    done = rpcfw("gen", "stock.py", "-o", "stubs", "--check")
    assert done.code == 5
    assert done.out.startswith("stubs/stock.py: stale\n")
    assert "-# changed" in done.out
    assert "rpcfw gen stock -o stubs" in done.err
    (told,) = json.loads(rpcfw("gen", "stock.py", "-o", "stubs", "--check", "--json").out)
    assert told["reason"] == "stale"


def test_an_unreadable_target_gives_a_clear_error(rpcfw: Rpcfw) -> None:
    done = rpcfw("gen", "nowhere.py", "-o", "stubs")
    assert (done.code, done.out) == (1, "")
    assert done.err.startswith("error: no file or folder 'nowhere.py'")
    assert rpcfw("gen", "stock.py").code == 2


@pytest.mark.slow
def test_breaking_changes_exit_with_5_and_safe_ones_with_0(rpcfw: Rpcfw, folder: Path) -> None:
    (folder / "released.json").write_text(rpcfw("gen", "stock.py", "--schema").out)
    assert rpcfw("check", "released.json", "stock.py").code == 0
    (folder / "stock.py").write_text(CONTRACT.replace("sku: str", "sku: str, place: str = ''"))
    safe = rpcfw("check", "released.json", "stock.py")
    assert safe.code == 0
    assert "safe" in safe.out
    (folder / "stock.py").write_text(CONTRACT.replace("sku: str", "sku: int"))
    breaking = rpcfw("check", "released.json", "stock.py")
    assert breaking.code == 5
    assert "BREAKING" in breaking.out
    told = rpcfw("check", "released.json", "stock.py", "--json")
    assert told.code == 5
    assert json.loads(told.out)["breaking"] == 1


def test_the_openapi_document_is_written_and_checked_next_to_the_stubs(rpcfw: Rpcfw, folder: Path) -> None:
    rpcfw("gen", "stock.py", "-o", "stubs")
    command, path = ("gen", "stock.py", "-o", "stubs", "--lang", "openapi"), folder / "stubs" / "openapi.json"
    assert rpcfw(*command).out == "wrote stubs/openapi.json\n"
    assert list(json.loads(path.read_text())["paths"]) == ["/shop.Stock/count"]
    assert rpcfw(*command, "--check").out == "stubs is up to date\n"
    path.write_text(path.read_text().replace("sku", "name"))
    done = rpcfw(*command, "--check")
    assert (done.code, done.err) == (5, "to fix it: rpcfw gen stock -o stubs --lang openapi\n")


def test_an_openapi_document_from_another_source_is_not_overwritten(rpcfw: Rpcfw, folder: Path) -> None:
    (folder / "openapi.json").write_text("{}")
    assert "cannot overwrite" in rpcfw("gen", "stock.py", "-o", ".", "--lang", "openapi").err
    assert (folder / "openapi.json").read_text() == "{}"
