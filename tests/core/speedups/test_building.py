"""The Makefile rebuilds an outdated core, installs only what a target needs, and has a target for every test."""

from __future__ import annotations

import itertools
import os
import runpy
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
COMPILER = """#!/bin/sh
for last; do :; done
echo new > "$last"
"""


@pytest.fixture
def core(tmp_path: Path) -> Path:
    """Return a directory with two sources and their build output. The second source is newer."""
    for name, changed_at, built_at in (("calls", 100, 200), ("compiled", 300, 200)):
        for path, at in ((tmp_path / f"{name}.c", changed_at), (tmp_path / f"{name}.so", built_at)):
            path.write_text("old\n")
            os.utime(path, (at, at))
    return tmp_path


def build(core: Path, *, headers: bool = True) -> list[str]:
    """Run the build with a fake compiler, and return the contents of both modules."""
    (core / "cc").write_text(COMPILER)
    (core / "cc").chmod(0o755)
    if headers:
        (core / "Python.h").touch()
        os.utime(core / "Python.h", (0, 0))
    runpy.run_path(str(ROOT / ".ci/build_core.py"))["build"](core, [str(core / "cc"), "-O2"], core, ".so")
    built = [core / "calls.so", core / "compiled.so"]
    return [path.read_text().strip() if path.exists() else "none" for path in built]


def test_outdated_build_outputs_are_recompiled(core: Path) -> None:
    assert build(core) == ["old", "new"]


def test_a_changed_header_recompiles_everything(core: Path) -> None:
    (core / "parts.h").touch()
    assert build(core) == ["new", "new"]


def test_an_old_core_does_not_run_where_a_new_one_cannot_be_compiled(core: Path) -> None:
    assert build(core, headers=False) == ["old", "none"]


def planned(*arguments: str) -> list[str]:
    """Return the commands that make would run, ignoring the variables of the make that runs this test."""
    environment = {"PATH": os.environ["PATH"]}
    command = ["make", "PYTHON=python3", "-n", *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=environment, text=True).splitlines()


@pytest.mark.parametrize("target", ["test", "demo", "check-style", "sim", "bench"])
def test_make_prepares_the_environment_before_using_it(target: str) -> None:
    *preparation, command = planned(target)
    assert ".ci/environment.py" in preparation[-1]
    folder = preparation[-1].split()[-1] if target == "bench" else ".venv"  # one for each version of Python
    assert command.startswith(f"{folder}/bin/")


def test_make_test_needs_no_servers_and_installs_only_the_test_extra() -> None:
    assert planned("test")[:-1] == ["python3 .ci/environment.py test"]


@pytest.mark.parametrize(
    "markers",
    [
        *itertools.product(["", "scenarios"], ["", "slow"], ["", "long"], ["", "integration"]),
        ("integration", "peers"),
    ],
    ids=str,
)
def test_every_combination_of_markers_belongs_to_one_target(markers: tuple[str, ...]) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    defaults = project["tool"]["pytest"]["ini_options"]["addopts"]
    present = {name: name in markers for name in ("scenarios", "slow", "long", "integration", "peers")}
    selecting = []
    for target in ("test", "test-slow", "test-long", "test-integration", "test-peers"):
        arguments = defaults + shlex.split(planned(target)[-1].partition(" pytest ")[2])
        *_, expression = (value for option, value in itertools.pairwise(arguments) if option == "-m")
        if eval(expression, present):
            selecting.append(target)
    assert len(selecting) == 1, selecting
