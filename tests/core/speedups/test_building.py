"""`make` compiles the core of a source tree anew when its source has changed, as an editable installation does not."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
COMPILER = """#!/bin/sh
for last; do :; done
echo new > "$last"
"""


@pytest.fixture
def core(tmp_path: Path) -> Path:
    """A folder with two sources, and what was built of them; the second source is newer."""
    for name, changed_at, built_at in (("calls", 100, 200), ("compiled", 300, 200)):
        for path, at in ((tmp_path / f"{name}.c", changed_at), (tmp_path / f"{name}.so", built_at)):
            path.write_text("old\n")
            os.utime(path, (at, at))
    return tmp_path


def build(core: Path, *, headers: bool = True) -> list[str]:
    """What is there of each source after the script has run, by a Python that names a compiler of its own."""
    for name, text in (("cc", COMPILER), ("python", f"#!/bin/sh\nprintf '.so\\n{core}/cc -O2\\n{core}\\n'")):
        (core / name).write_text(text)
        (core / name).chmod(0o755)
    if headers:
        (core / "Python.h").touch()
        os.utime(core / "Python.h", (0, 0))
    subprocess.run([ROOT / ".ci/build-core.sh", core / "python", core], check=True)
    built = [core / "calls.so", core / "compiled.so"]
    return [path.read_text().strip() if path.exists() else "none" for path in built]


def test_what_is_older_than_its_source_is_compiled_anew(core: Path) -> None:
    assert build(core) == ["old", "new"]


def test_a_new_header_has_all_compiled_anew(core: Path) -> None:
    (core / "parts.h").touch()
    assert build(core) == ["new", "new"]


def test_an_old_core_does_not_run_where_a_new_one_cannot_be_compiled(core: Path) -> None:
    assert build(core, headers=False) == ["old", "none"]


@pytest.mark.parametrize("target", ["test", "check-style", "test-all-pythons", "bench"])
def test_make_looks_at_the_core_before_it_runs_anything(target: str) -> None:
    command = ["make", "-n", "-W", "rpcfw/_core/speedups/compiled.c", target]
    planned = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert ".ci/build-core.sh" in planned
