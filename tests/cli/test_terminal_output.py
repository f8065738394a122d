"""Error output points to the user's code and shows both additions and truncation."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from benchmarks.__main__ import main as benchmarks
from rpcfw import Code, RpcError
from rpcfw._cli.bench.report import _EXAMPLE, _cut
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.app_loader import _import


def test_an_error_shows_text_appended_to_its_message() -> None:
    error = RpcError(Code.UNAVAILABLE, "the connection was lost")
    error.message += " (not repeated: it may have run)"
    assert "(not repeated: it may have run)" in repr(error)


def test_an_error_in_a_users_file_is_reported_with_its_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.path", list(sys.path))
    path = tmp_path / "odd_one.py"
    path.write_text("import rpcfw\n\n\nrpcfw.oneway\n")
    with pytest.raises(CommandError, match=r"odd_one\.py:4: AttributeError"):
        _import(str(path))


def test_a_long_example_is_visibly_truncated() -> None:
    assert _cut("x" * _EXAMPLE) == "x" * _EXAMPLE
    cut = _cut("x" * 500)
    assert (len(cut), cut[-4:]) == (_EXAMPLE, " ...")


def test_a_missing_baseline_file_is_an_error_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["benchmarks", "--compare", "nothere.json"])
    assert benchmarks() == 2
    assert "nothere.json" in capsys.readouterr().err
