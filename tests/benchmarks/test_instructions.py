"""Valgrind's instruction count is divided by the number of calls and compared with the targets."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from benchmarks import instructions

ROOT = Path(__file__).parents[2]
VALGRIND = """#!/usr/bin/env bash
while [[ $1 == --* ]]; do shift; done
"$@"
echo "==1== Collected : 12800000" >&2
"""


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A checkout, on a machine whose valgrind always counts the same."""
    tools = tmp_path / "tools"
    for path, text in (
        (tools / "valgrind", VALGRIND),
        (tools / "callgrind_control", "#!/bin/sh\n"),
        (tmp_path / ".venv/bin/python", f'#!/bin/sh\nexec {sys.executable} "$@"\n'),
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    (tmp_path / "benchmarks").symlink_to(ROOT / "benchmarks")
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    return tmp_path


@pytest.mark.long
@pytest.mark.slow
def test_rows_are_counted_and_compared_with_their_targets(
    tree: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = ["native-client", "production-server", "access-log", "metadata"]
    assert instructions.main(["--calls", "64", "--checkout", str(tree), *rows]) == 1
    assert capsys.readouterr().out.splitlines()[2:] == [
        "| native-client | 200.0 |  |",
        "| production-server | 200.0 | 110, missed |",
        "| access-log | +0.0 | 80, met |",
        "| metadata | 1.0x | 1.3, met |",
    ]
